"""Session replication: copies of connections on other nodes, so that they survive the death of their node.

| term | meaning |
|---|---|
| member | a node that takes part in the replication |
| buddy | the member that keeps a node's copies: the next member in the order of addresses |
| record | a connection as packed bytes: protocol, client, virtual address, local address, server, TCP state |
| 5-tuple | a packet's protocol, addresses and ports, packed. That of either direction finds the entry |
| copy | a conntrack entry that was created for another node's connection, and that no packet has used |
| timestamp | the time at which a connection began. It tells successive uses of the same ports apart |
| report | the news, sent to the members, that some connections have ended, with the time of their end |
| journal | a node's memory of the recent reports |
| worker | the daemon's child process that does the replication |
| local address | a node's source address towards the real servers, with FULLNAT |

The kernel's connection tracking table (conntrack) is the only state. Each node copies its established
connections to one other node. When a node gets a packet of a connection that it does not know, because the
switches chose another path or a node died, the kernel drops the packet and passes it to the worker (nflog).
The node asks the other members for the connection and inserts it into conntrack. TCP then retransmits.

A starting node first fetches the connections that use its own local addresses, because their ports must not
be given to new connections. Short connections are not copied. A copy expires unless it is prolonged, so
nobody has to clean up after a dead node. The members compare their tables periodically, which repairs the
effects of lost messages.

| module | purpose |
|---|---|
| `entry_rules` | pure: decides between a member's connection and this node's entries with the same ports |
| `pending`, `journal` | pure: the connections that are not copied yet, and those that have ended |
| `expiries` | pure: when the entries of UDP flows will expire |
| `replicator`, `sender` | the main loops, and the sending of this node's changes |
| `reconciler` | applies the changes of other members to conntrack |
| `peer`, `server`, `messages`, `offsets` | the protocol between the members |
| `table`, `rules`, `resets` | access to the kernel |
| `rows` | interprets the entries that `table` reads: which are copies, and when each began |
| `component`, `members`, `worker` | the part in the daemon, and the worker process that runs the rest |

The end of a TCP connection spreads as follows:

1. On the node that forwards it, nftables rules pass the server's FIN, or either side's reset, to the worker.
   (`rules` calls that "reporting a packet"; it is not a report to the members.) The rules also note the end
   in an nftables set, for a worker that starts later.
2. The worker reads these packets every 0.2 s, and sends a report to all members. The packets carry no time,
   so the report has only an estimate. It covers the connections with those ports that began up to then.
3. Each member records the report in its journal, so that a late copy cannot bring the connection back.
   After 2 s, which the last packets may need, it deletes its entry.

The rest of this text lists the known races, for look-up when a connection was lost or an entry stays. Each
needs an unlucky moment, or two faults. A and B are nodes. docs/replication.md has the limits for planning.

A connection can be lost in these cases:

- A was away, and still has the entry of an older connection with the same ports. The new connection moves
  from B to A before they have compared their tables. Its packets match the old entry, so A does not ask B.
  A starting daemon waits for that comparison, up to `start_timeout`; a node whose links return does not.
- The connection begins within 0.3 s after an older one with the same ports was reset, or ended on a node
  without a daemon, and then stays idle. The report covers both, and no later packet shows that one is alive.
- A forwards a UDP flow, and A's checks of the server fail before A has withdrawn its routes. A deletes the
  entry, and for UDP that counts as the end.
- A UDP flow moves from A to B and back, and A's entry has expired unnoticed. A does not ask the members about
  an unknown datagram, so the flow may get another server. That happens while no daemon runs, or with a UDP
  timeout below the interval of the comparisons.
- B fetches the entry just as the connection ends. If the retransmit takes more than 2 s, or replication
  restarts first, B has deleted the entry again. The last packet needs another retransmit, or gets a reset.

A connection on A has no copy on its buddy B for a while in these cases:

- The connection begins within 0.3 s after the end of one with the same local address, port and server, so the
  report covers its copy too. That lasts until the next comparison.
- A forged SYN with the same ports arrives at B. That lasts until the first comparison after 5 s.
- IPVS on B expires an older connection with the same ports, and deletes the copy with it. That lasts half a
  second.
- The nodes remove the real server one after another, and the first gets the connection back from a member
  that still has it. This can also leave a stale copy. That lasts until the next comparison.

Stale entries stay if the members do not learn that a connection has ended:

- The connection moves from A to B before it is copied, and ends there. B still has an older connection with
  the same ports, and reports the end of that one instead.
- Only A saw the end. A fails within 0.3 s, before it has sent the report, or has no daemon for two minutes,
  after which the note in the nftables set has expired.
- Only A saw the end, and its nftables set had no room for it: the set takes 131,072 ends in two minutes. A's
  daemon returns after the entry is gone too (62 s after a close, 10 s after a reset).
- A reset arrives at a node that has no entry and cannot fetch it, or the connection vanishes without an end.
- More than 100,000 connections end while B is away. The others' journals may drop the earliest, and B then
  keeps those entries.
- A reset arrives at A while forwarding is off, or the ruleset lacks our table, so no rule sees it. The other
  members' entries go when A's does, usually after 10 s, or at the next comparison.

A stale entry goes when a lasting connection reuses the client's port, or expires: a copy after 15 minutes,
and an entry that has forwarded packets after `nf_conntrack_tcp_timeout_established`, like that of a client
that has vanished. Until then such an entry counts as an open connection. If a SYN meets an entry with another
node's local address, the node drops the SYN, and deletes the entry once it has been idle for 2 s. The client
then connects after one to three seconds.
"""

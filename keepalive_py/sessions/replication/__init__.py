"""Session replication: copies of connections on other nodes, so that they survive the death of their node.

The kernel's connection tracking table (conntrack) is the only state. Each node copies its established
connections to one other node. When a node gets a packet of a connection that it does not know, because the
switches chose another path or a node died, the kernel drops the packet and reports it. The node asks the
other members for the connection and inserts it into conntrack. TCP then retransmits the packet.

A starting node first fetches the connections that use its own local addresses, because their ports must not
be given to new connections. Short connections are not copied. A copy expires unless it is prolonged, so
nobody has to clean up after a dead node. The members compare their tables periodically, which repairs the
effects of lost messages.

| term | meaning |
|---|---|
| member | a node that takes part in the replication |
| buddy | the replication peer that keeps a node's copies: the next member in the order of addresses |
| record | a connection as packed bytes: protocol, client, virtual address, local address, server, TCP state |
| 5-tuple | a packet's protocol, addresses and ports, packed. That of either direction finds the entry |
| copy | a conntrack entry that was created for another node's connection, and that no packet has used |
| timestamp | the time at which a connection began. It tells successive uses of the same ports apart |
| report | the news that some connections have ended, with the time of their end |

| module | purpose |
|---|---|
| `entry_rules` | pure: decides between a member's connection and this node's entries with the same ports |
| `pending`, `journal` | pure: the connections that are not copied yet, and those that have ended |
| `expiries` | pure: when the entries of UDP flows will expire |
| `replicator`, `sender` | the main loops, and the sending of this node's changes |
| `reconciler` | applies the changes of other members to conntrack |
| `peer`, `server`, `messages`, `offsets`, `earlier_releases` | the protocol between the members |
| `table`, `rules`, `resets` | access to the kernel |
| `component`, `members`, `worker` | the part in the daemon, and the worker process that runs the rest |

docs/replication.md has the limits that matter for planning. The following cases need an unlucky moment, or
two faults.

A connection can be lost in these cases:

- It moves to a returning node that still has an older connection with the same ports, before the members have
  compared their tables. A starting daemon waits for that comparison, up to `start_timeout`; a node whose
  links return does not.
- It begins within 0.3 s after an older connection with the same ports was reset, or ended on a node without a
  daemon, and then stays idle.
- It is a UDP flow, and a node's checks of its server fail before that node has withdrawn its routes.
- It is a UDP flow that returns to a node where its entry has expired unnoticed, and so may get another
  server. That happens while no daemon runs, or with a UDP timeout below the interval of the comparisons.
- A node fetches its entry just as it ends, and the retransmit takes more than 2 s, or replication restarts
  first. Its last packet then needs another retransmit, or gets a reset.

A connection has no copy for a while in these cases:

- It begins within 0.3 s after the end of one with the same local address, port and server. That lasts until
  the next comparison.
- A forged SYN with its ports arrives at the buddy. That lasts until the first comparison after 5 s.
- IPVS expires an older connection with the same ports, and deletes the copy with it. That lasts half a
  second.
- The nodes remove its real server one after another, and the first gets the connection back from a member
  that still has it. This can also leave a stale copy. That lasts until the next comparison.

Stale entries stay if the members do not learn that a connection has ended:

- The connection moves and ends before it is copied, on a node that still has an older one with the same
  ports. The end counts for the older one.
- The only node that saw the end fails within 0.3 s, or has no daemon for two minutes.
- That node's daemon returns after the entry is gone (62 s after a close, 10 s after a reset), and the ruleset
  had no room to note the end. It notes 131,072 ends in two minutes.
- A reset arrives at a node that has no entry and cannot fetch it, or the connection vanishes without an end.
- More than 100,000 connections end while a member is away. It may keep the earliest.
- A reset arrives while forwarding is off, or the ruleset lacks our table. These entries go with that of the
  node which saw the reset, usually after 10 s, or at the next comparison.

A stale entry goes when a lasting connection reuses the client's port, or expires: a copy after 15 minutes,
and an entry that has forwarded packets after `nf_conntrack_tcp_timeout_established`, like that of a client
that has vanished. Until then such an entry counts as an open connection. If a SYN meets an entry with another
node's local address, the node drops the SYN, and deletes the entry once it has been idle for 2 s. The client
then connects after one to three seconds.
"""

"""Judge real servers by what their clients get. The package implements three keywords.

- `observe_clients` watches the clients' TCP handshakes, and sends no new clients to a server where they fail.
- `redispatch` also gives another server to a client whose handshake fails.
- `check_via_service` sends health checks along the same path as the clients' packets.

These terms are used throughout:

- A *probe* is a TCP handshake that the daemon tries itself. It is not a health check.
- To *eject* a server is to give it weight 0 because its clients fail.
- A *refusal* is a server's reset or ICMP error in answer to a SYN. With `redispatch` the kernel *holds it
  back* (drops it), so that the client repeats its SYN and can get another server.

The nftables table `keepalive_py_clients` counts handshakes, and keeps a set of the servers with an unanswered
SYN. The daemon polls only that set, 20 times a second. It reads all counters every 2 s or less often, for the
displays. To move the waiting clients of an ejected server, it deletes their conntrack entries, and has IPVS
schedule their next SYN anew. The kernel holds refusals back only while the daemon's heartbeat arrives on
loopback, so that clients get them again if the daemon dies. A reload that changes an observed service or a
global setting ends all probes.

Clients reach a DR or TUN server at the virtual address, so checks and probes have to test that address. They
connect to the server's own address, and the daemon's *relay* rewrites their packets:

1. Before a check connects, it tells the relay its port, and which virtual address and tunnel it needs.
2. The nftables table `keepalive_py_relay` queues the packets to the relay. The rules recognize them by the
   priority of their socket, because setting that needs no privilege.
3. The relay gives them the virtual address and the tunnel's header, and changes the answers back.
4. If no packet of a check has passed the relay, its result is `Unknown`: neither passed nor failed.

| module | content |
|---|---|
| `targets` | the servers as packets name them; pure |
| `rules` | the table that counts handshakes and holds refusals back; pure |
| `packet_fields` | where those rules find the server and the client in a packet; pure |
| `source` | what the detector needs from the host; the test kit has its own |
| `kernel_source`, `counter_source`, `sockets` | `source` on Linux, by rules or counters; its probes |
| `local_probes` | the probes from a local address of FULLNAT |
| `probe` | repeated attempts to connect |
| `detector` | decides which servers to probe, eject and readmit; pure |
| `answers` | when each host last answered a probe, and how fast; pure |
| `watch` | feeds the detector, and carries out what it decides |
| `waiting_clients` | finds the clients that wait for a server, and their conntrack entries |
| `hurry` | makes the waiting Linux clients of an ejected server repeat their SYN at once |
| `totals` | the numbers of all servers, and the SYNs that reach none; pure |
| `component` | all of these as a part of the daemon |
| `relay`, `relay_flows` | take checks and probes to the virtual address of a DR or TUN server |
| `relay_rules` | the table that hands packets to the relay; pure |
| `local_sources` | the local addresses of FULLNAT that checks cannot use |
"""

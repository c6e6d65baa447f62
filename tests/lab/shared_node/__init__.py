"""A property test: when one service is overloaded, no other loses more than on the plain kernel.

A seeded history is played with real packets on two nodes at once. One runs the daemon as it is. The other is
the plain kernel: the same forwarding rules and health checks, and none of our protections. The size of the
conntrack table belongs to the whole kernel, so this needs a kernel of its own.

| module | content |
|---|---|
| `history` | what happens, and when |
| `node` | three hosts, the services and the daemon |
| `servers` | the real servers |
| `clients` | the quiet clients, whose losses count |
| `overloads` | the traffic that fills the table |
| `properties` | plays a history on both nodes, and compares them |
| `limits` | plays a history on a node whose services have limits |
| `below_limits` | the second property: a service below its limits loses no more clients than without them |
| `twins` | the two nodes and the services for that property |
| `plain_daemon` | the daemon without its protections |
"""

"""Copies of connections on other nodes, so that they survive the death of their node.

The kernel's connection tracking table is the only state. Each node copies its established connections to one
other node, its *buddy*: the next member in the order of addresses. When a packet of a connection arrives that
a node does not know, because the switches chose another way or a node died, the kernel drops it and tells us;
we ask the other members for the connection and put it into the kernel. TCP sends the packet again.

A node that starts first gets the connections that use its own local addresses: their ports must not be given
to new connections. Short connections are not copied. A copy expires unless it is prolonged, so nobody has to
clean up after a dead node. The members compare their tables now and then, which heals what a message missed.

| module | purpose |
|---|---|
| `holdings`, `pending`, `journal` | pure: what a node should hold, what is not sent yet, and what has ended |
| `expiries` | pure: when the flows of UDP that have left this node would lose their entries |
| `replicator`, `sender`, `keeper` | send the changes of this node, and apply those of others |
| `peer`, `server`, `messages`, `offsets`, `earlier_releases` | the connections between the members |
| `table`, `rules`, `resets` | the kernel |
| `component`, `members`, `worker` | the part in the daemon, and the process for the rest |
"""

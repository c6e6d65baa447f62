"""Everyday operations in a seeded order, on the system of docs/first-cluster.md with traffic.

| module | purpose |
|---|---|
| `guide` | builds the system with the guide's commands, and compares their output |
| `site` | adds services and shortens timers; reads the machines |
| `traffic` | the clients, whose ports recur |
| `operations` | what an operator or a failure does, and what it may cost |
| `properties` | what must hold after each operation, seen from outside |
| `run` | the loop and the verdict |

This package builds the reference system (docs/first-cluster.md) with the commands of that page, on nine
machines with a systemd each, and compares their output. It adds a server, two services and shorter timers.
Then it runs everyday operations in a seeded order, under short, long and UDP traffic from ports that recur.

After each operation, the switches' routes and the kernels' tables must fit the configuration, and `status`
and `doctor` must be content. No connection may fail. Each busy one must be on two nodes with its server, and
a closed one on none after 5 s. At the end the servers must have logged each client, and the node that never
restarts must not have grown. The exit status is 1 after a line with `WRONG`. The seed fixes the operations,
but not their timing. After a change of the page, `KEEPALIVE_PRINT=1` prints the outputs that differ.

`exemptions.py` has the exemptions. Each is one of the limits (docs/replication.md), concerns one connection,
and expires. For example, a connection may fail if a route changed before it was 0.6 s old (3.5 s for UDP). A
run prints how many connections each cause has exempted.

A system needs half a processor, and in the user-mode kernel a whole one that nothing else uses. There, set
MEM=4G.
"""

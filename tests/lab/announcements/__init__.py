"""The law that the switch has a node's route exactly while the node can serve.

The oracles are the routing table of a switch and a real client. `routers` has the files of the nodes' routing
daemons, `site` builds the machines, `histories` generates what happens to them, and `law` judges it.

Two nodes run BIRD or FRR, with a rendered file or one of nine others. Pools die on one node or on both, and
nodes are drained, stopped, killed and upgraded. After each step, the switch's routing table, a client and the
words of the commands must be right.

`--compare` repeats with 0.6.0 each history in which a working port went unserved, and fails if that release
serves it. The output counts the two intended differences.
"""

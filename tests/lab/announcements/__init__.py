"""The law that the switch has a node's route exactly while the node can serve.

The oracles are the routing table of a switch and a real client. `routers` has the files of the nodes' routing
daemons, `site` builds the machines, `histories` generates what happens to them, and `law` judges it.
"""

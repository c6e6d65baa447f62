"""The switches have a node's route exactly while the node can serve.

The oracles are the routing tables of the switches and a real client. `routers` has the files of the nodes'
routing daemons. `site` builds the machines behind one quiet switch, and `fabric` puts them into a network
with two switches that send routes, whose files are in `fabric_files`. `histories` generates what happens
there, and `properties` evaluates it.

Two nodes run BIRD or FRR, with a rendered file or one of nine others. The seed chooses the AS numbers, the
kind of sessions, a required community, a monitoring agent, replication and `check_via_service`. Pools die on
one node or on both, and a reload adds a port that is not ready. Nodes are drained, stopped, killed, upgraded
and rebooted. They lose uplinks, their default route or forwarding. After each step, the tables, the client
and the words of the commands must be right. At the end all faults are repaired. Then each address must
return, `status` must have no problem, and none of the shipped alerts may fire.

`incidents` follow, while `clients` keep arriving: the default route blinks or is hidden by a static one, two
nodes share local addresses, a server fails its clients although its checks pass, or a node gets new groups.
If over a tenth of the clients fail, an alert must page within three minutes. None may page under a scan or a
flood of SYNs.

`--release` tests an earlier release. `--compare` repeats with the last release each history in which a
working port went unserved, and fails if that release serves it. The output counts all exemptions.
"""

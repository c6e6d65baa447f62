"""Coordinate several nodes through etcd: shared overrides, a shared configuration file, registered real
servers, the state of each node, and a maintenance lock.

Each node watches the keys of its cluster, and keeps the last known state while etcd cannot be reached.

| module | purpose |
|---|---|
| `component`, `membership` | the daemon's component, and the object that wires all parts together |
| `gateway`, `etcd` | the client of etcd |
| `follower`, `position`, `keys` | read and watch the keys, and parse their values |
| `mutation_log` | writes the keys that must survive a restore of etcd from an old backup |
| `overrides`, `maintenance` | the overrides for all nodes, and the maintenance lock |
| `presence`, `nodes`, `known_nodes` | this node's state, that of the live nodes, and the list of all nodes |
| `registrations`, `registrant` | real servers that register themselves |
| `registered_pools` | turns these servers into pools for the configuration |
| `publisher`, `versions` | publish and store versions of the shared configuration file |
| `checkouts`, `objections` | the files of a directory, and why new files must not be published |
| `comparisons`, `running_edits` | what the objections compare |
| `rollout`, `trials`, `switch`, `local_version` | apply these versions on this node |
| `decisions/` | the rules, as pure functions |
"""

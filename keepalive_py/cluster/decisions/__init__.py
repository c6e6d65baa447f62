"""The rules by which a node acts in its cluster. Pure.

The package `cluster` reads etcd, files and the clock, and passes the values to these modules.

| module | decides |
|---|---|
| `lineage` | which commit the cluster has, what nodes have published since, and what was taken back |
| `lock` | who may take and free the maintenance lock, which lets one node at a time go out of service |
| `mutations` | which of two writes of a key is newer, even after etcd was restored from a backup |
| `pacing` | how often a node writes its state to etcd, and how often it reconnects |
| `turns` | which version of the shared configuration file a node should run, and when |
"""

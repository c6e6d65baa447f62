"""Pools whose servers change without a reload, because they come from DNS or register themselves.

```
dns/ -> answers -> listing: allowed networks, limits -> members --+
                                                                  +-> membership: who serves, who is drained
cluster/registrations -> files of the pools -> configuration -----+
```

A *membership* tracks one pool over time: which servers are in it, and which are being drained.
`daemon/live_pools.py` carries out what the memberships decide, and `saved` keeps them for the next start.

The daemon has two forms of its configuration. `RunningConfig.written` is that of the files, and reloads are
validated against it. In it a `dns_pool` is a placeholder among the real servers, so inheritance and script
security need no rules of their own. `RunningConfig.config` has the pool's present servers in place of it, and
is what all components get.

Each change of a pool ends in `Reloader.change_pools`. That builds a `PoolChange` with the changed virtual
servers, calls `prepare_pools` on the components, updates those services, and calls `follow_pools`. A
component that derives anything from real servers overrides these two methods. It asks
`change.alters(its_function)`, which looks only at the changed services. If a template uses a pool for more
than real servers, the components are configured as at a reload.

A server that its source has dropped has a removal state (`Departure`, explained in `membership`). A server
that fails its checks while its source still lists it is drained too, but has no such state. The package
`health` starts that drain by setting `finishing_since` together with the check's result, so that the server
never leaves the table before its drain begins.
"""

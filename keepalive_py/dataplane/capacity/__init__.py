"""Watches the conntrack table and the ports of local addresses, and evicts entries when they run short.

The kernel chooses the local port of a connection, so conntrack is the only record of the ports in use. Each
second the daemon reads the number of tracked connections and the kernel's counters of drops. The usage of
each service, the ports in use, and the open connections for displays are estimated from samples, so that the
cost does not grow with the number of connections. The daemon reads the whole table only to confirm that ports
are nearly used up, to evict entries, to confirm a drain, and to delete the connections of a removed server.

A service gets shorter timeouts through one element of a map in `keepalive_py_timeouts`. That table is changed
in place, because a connection falls back to the host's timeouts when its timeout object is deleted.

| module | content |
|---|---|
| `entries` | the service, kind and idle time of an entry of conntrack; pure |
| `counts` | how much of a resource each service holds; pure |
| `eviction` | which entries are evicted, and which services get shorter timeouts for how long; pure |
| `usage` | the readings, and their trend; pure |
| `problems` | what the readings mean for clients; pure |
| `growth` | enlarges the conntrack table |
| `kernel` | takes the readings, and deletes entries |
| `scan_schedule` | decides when to read a sample of the table, and when all of it |
| `component` | joins these once a second |
"""

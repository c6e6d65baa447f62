"""`max_connections` and `max_connection_rate`: rules that drop the new connections beyond a service's limit.

| module | content |
|---|---|
| `services` | the limited services of a configuration |
| `rules` | the table that enforces the limits |
| `connections` | reads the kernel's connections of these services |
| `table` | writes the table, and enters the connections that are open already |
| `audit` | corrects it by the kernel's connections |
| `crowding` | counts the clients of a service whose set is full |
| `unplaced` | reads the clients that have passed without a place |
| `thresholds` | reports the servers that are at their `uthreshold` |
| `component` | keeps it as a part of the daemon, and reports the drops |
"""

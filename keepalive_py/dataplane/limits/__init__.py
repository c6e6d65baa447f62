"""`max_connections` and `max_connection_rate`: rules that drop the new connections beyond a service's limit.

Each service with `max_connections` has an nf_tables set whose size is the limit. An element of that set is
the *slot* of one connection. A client that was admitted without one is *unplaced*.

Packets add, refresh and delete the elements, so the count goes on without the daemon. A set cannot be
resized. So a new limit gets a new set, which the daemon fills from the kernel's connections before the rules
use it. The same happens at a start, and after another program has removed the table.

The set is a cache of the kernel's connection table. `ct count` would ask that table directly, but it walks a
list for each new connection, and DR has no entries in conntrack. A count by the daemon alone would let every
burst through. The set can be too full in two ways:

- No rule has seen the end of a connection. When a client finds no slot, `audit` reads the connections, and
  frees the slots that have none. Audits take at most a tenth of the time. Services with `syn_proxy`, where a
  client with a cookie gets no second attempt, are also audited every second, within a hundredth of the time.
- A deleted element counts until the kernel's garbage collection visits the set (a *sweep*). To make up for
  that, some clients are admitted without a slot, in proportion to the recent closes. If twice as many
  connections as the limit close between two sweeps, all clients are admitted. But while `crowding` finds the
  service 90 % full, no client is admitted without a slot. If the kernel has more connections than the limit,
  the audit gives the free slots to the unplaced clients first.

| module | content |
|---|---|
| `services` | the limited services of a configuration |
| `rules` | the table that enforces the limits |
| `connections` | reads the kernel's connections of these services |
| `table` | writes the table, and enters the connections that are open already |
| `inheritance` | reads the flows of UDP from the table that an earlier daemon has left |
| `audit` | corrects the sets by the kernel's connections |
| `crowding` | counts the clients of a service whose set is full |
| `unplaced` | reads the clients that have passed without a slot |
| `thresholds` | reports the servers that are at their `uthreshold` |
| `component` | keeps the table as a part of the daemon, and reports the drops |
"""

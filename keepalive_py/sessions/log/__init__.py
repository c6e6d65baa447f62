"""The connection log of `keepalive-ctl sessions --follow`. It runs in the command, without the daemon.

| module | content |
|---|---|
| `reports` | what the kernel reports: packets that end connections, and entries that leave conntrack |
| `endings` | makes one record for each connection from these reports; pure |
| `follower` | reads the reports, and keeps the connections of the services |
| `lines`, `summary` | the records as text and JSON; the durations of each server |

An nftables rule reports the packet that closes a connection, and the conntrack entry is read at that moment.
Conntrack's own events are not enough:

- The event of an entry's removal comes a minute after the connection has ended.
- The events of TCP's states come in time, but have no counters. They are missing for connections that are
  older than the listener, and session replication switches them off.
"""

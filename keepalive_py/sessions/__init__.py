"""The connections that this node forwards.

| module | content |
|---|---|
| `model` | one session, and filters, sorting and counts for many; pure |
| `owners` | which service a connection belongs to; pure |
| `proc` | /proc/net/ip_vs_conn and ip_vs; pure |
| `kernel` | reads the tables: NAT and FULLNAT sessions with all four ends from conntrack, others from IPVS |
| `log` | the connections that end, for `sessions --follow` |
| `port_usage` | how many of their ports local addresses use; pure |

`keepalive-ctl sessions` and `local-addresses` use them, and the daemon to find local addresses that are in
use. Nothing here keeps state.

Standards: nfnetlink_conntrack.h; the columns of /proc/net/ip_vs_conn.
"""

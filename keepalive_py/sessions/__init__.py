"""The connections that this node forwards.

| module | content |
|---|---|
| `model` | one session, and filters, sorting and counts for many; pure |
| `owners` | which service a connection belongs to; pure |
| `proc` | /proc/net/ip_vs_conn and ip_vs; pure |
| `kernel` | reads the tables: NAT and FULLNAT sessions with all four ends from conntrack, others from IPVS |
| `log` | the connections that end, for `sessions --follow` |
| `port_usage` | how many of their ports local addresses use; pure |
| `nftables` | the services of the nftables dataplane |
| `replication` | copies of the connections on other nodes; it has its own process and state |

`keepalive-ctl sessions` and `local-addresses` use these modules, and the daemon uses them to find local
addresses that are in use. Nothing else here keeps state.

Standards: nfnetlink_conntrack.h; the columns of /proc/net/ip_vs_conn.
"""

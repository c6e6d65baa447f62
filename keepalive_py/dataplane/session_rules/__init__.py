"""The nf_tables rules that FULLNAT sessions need on a standard kernel, apart from the address translation.

A pure module builds its table as a value (`Objects`), and does no I/O. A rule is a byte string of encoded
expressions, which `+` joins: first the conditions, then the action.

| module | content |
|---|---|
| `shared_servers` | replies of a real server that several services have, on IPVS; pure |
| `timeouts` | conntrack keeps a session as long as IPVS does, a closed one for a minute; pure |
| `syn_timeouts` | with `redispatch`, an unanswered SYN expires before the client repeats it; pure |
| `check_timeouts` | short timeouts for the node's own health checks; pure |
| `timeout_table` | changes the table of timeouts without taking the timeouts from open connections |
| `unknown_packets` | packets for a routed local address that belong to no session; pure |
| `syn_proxy` | SYN cookies above a rate; pure |
| `stray_segments` | invalid segments end no connection; pure |
| `flush_guard` | a firewall reload ends no connection, with the nftables dataplane; pure |
| `service_sets` | the sets in which these rules look up a service; pure |
| `wanted` | which of these tables a configuration needs; pure |
| `writer`, `component` | keep the tables in the kernel |

Each feature has an nf_tables table of its own, so a kernel that lacks something refuses only that feature.
"""

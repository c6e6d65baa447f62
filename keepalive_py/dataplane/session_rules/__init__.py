"""What the sessions of FULLNAT need on a standard kernel beside the translation.

| module | content |
|---|---|
| `shared_servers` | replies of a real server that several services have, on IPVS; pure |
| `timeouts` | conntrack keeps a session as long as IPVS does, a closed one for a minute; pure |
| `syn_timeouts` | with `redispatch`, an unanswered SYN expires before the client repeats it; pure |
| `timeout_table` | changes that table without taking the timeouts from open connections |
| `unknown_packets` | packets for a routed local address that belong to no session; pure |
| `syn_proxy` | SYN cookies above a rate; pure |
| `stray_segments` | invalid segments end no connection; pure |
| `flush_guard` | neither does a firewall reload, with the nftables dataplane; pure |
| `wanted` | which of these a configuration needs; pure |
| `writer`, `component` | keep them in the kernel |

Each has an nf_tables table of its own, so a kernel that lacks something refuses only that part.
"""

"""NAT and FULLNAT by nf_tables and connection tracking, for kernels without IPVS.

| module | content |
|---|---|
| `dataplane` | the Dataplane: destination NAT, wrapped in the source NAT of `fullnat.snat` |
| `support` | the settings that are refused, or work differently than with IPVS; pure |
| `services` | the chains and elements of one service (`nft_frame` has the shared ones); pure |
| `reading` | turns the content of the kernel's table back into services; pure |
| `table` | writes services to the kernel, in transactions |
| `persistence` | keeps the persistent clients in step with their services |
| `former_clients` | recovers the persistent clients after a flush of the ruleset |
| `counters` | statistics |
| `counter_pruning` | deletes the counters of removed servers |
| `flowtable` | the optional fast path |
| `saved_flowtable` | warns of a saved firewall that contains the flowtable |
| `component` | the daemon's component, which writes the flowtable and reports problems |

The kernel's table is the only state: settings and weights are stored as comments of its elements. Neither the
mark of packets nor the mark of connections is changed.
"""

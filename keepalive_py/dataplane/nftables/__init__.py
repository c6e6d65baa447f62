"""NAT and FULLNAT by nf_tables and connection tracking, for kernels without IPVS.

| module | content |
|---|---|
| `dataplane` | the Dataplane: destination NAT, with the source NAT of `fullnat.snat` around it |
| `support` | what it refuses, and what it does in another way than IPVS; pure |
| `services` | the chains and elements of one service, inside of `kernel.codecs.nft_frame`; pure |
| `reading` | from the content of the kernel's table back to services; pure |
| `table` | the transactions |
| `counters` | statistics |
| `flowtable` | the optional fast path |
| `component` | the flowtable, and what the operator must know, as a part of the daemon |

The kernel's table is the only state: settings and weights are comments of its elements. Neither the mark of
packets nor that of connections is changed.
"""

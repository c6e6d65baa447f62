"""Access to the kernel: netlink sockets, links and addresses, network namespaces.

| module | content |
|---|---|
| `codecs` | netlink messages as values, for the bulk paths; pure |
| `netlink` | the netlink socket of the codecs, and the loop that reads its answers |
| `generic_netlink` | requests to one family of generic netlink, such as IPVS |
| `nft_socket`, `nft_table` | dumps and transactions of nf_tables; reading and keeping a table of ours |
| `nft_ruleset`, `nft_tracer` | the rules of other programs; the way of packets through them |
| `host_network`, `listeners` | routes, addresses and neighbours without pyroute2; listening sockets |
| `links` | links and neighbours through pyroute2; addresses; and notifications of their changes |
| `address_placement`, `address_ownership`, `address_watch` | addresses of this host |
| `namespaces` | run a function in another network namespace, or move a thread into one |
| `modules` | load kernel modules |
| `raw_tcp` | a TCP port for segments that the daemon makes itself |
| `bpf` | eBPF programs, and how to load and attach them |

pyroute2 is imported by the first request of `links`: the import takes 130-170 ms of CPU time and 9 MB.

Standards: netlink(7), rtnetlink(7), network_namespaces(7).
"""

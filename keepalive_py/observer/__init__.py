"""Judge servers by what their clients get: observe_clients, redispatch and check_via_service.

| module | content |
|---|---|
| `targets` | the servers as packets name them; pure |
| `rules` | the table that counts handshakes and holds refusals back; pure |
| `source` | what the judge needs from the host; the test kit has its own |
| `kernel_source`, `counter_source`, `sockets` | those of Linux, by rules or by counters; their probes |
| `probe` | repeated attempts to connect |
| `judge` | from a suspicion to an ejection, and back; pure |
| `watch` | feeds the judge, and carries out what it decides |
| `totals` | the numbers of all servers, and the SYNs that reach none; pure |
| `component` | all of these as a part of the daemon |
| `relay`, `relay_flows` | take checks and probes to the virtual address of a DR or TUN server |
| `local_sources` | the local addresses of FULLNAT that checks cannot use |
"""

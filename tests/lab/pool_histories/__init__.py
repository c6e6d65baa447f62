"""Histories of a pool, each played with `redispatch` and without. With it no more connections may fail.

The histories have stalls, racks, restarts and reloads, each also with the servers in reverse order. About one
in a thousand fails, because of the limit of pools without spare capacity (docs/dying-servers.md). Without
`--dataplane` the detector runs on a model. With real packets, the odd seeds also have a slow pool or a
stopped daemon. With IPVS, add `--rate 20`.
"""

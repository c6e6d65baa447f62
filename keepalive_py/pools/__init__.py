"""Pools whose servers change without a reload, because they come from DNS or register themselves.

```
dns/ -> answers -> listing: allowed networks, limits -> members --+
                                                                  +-> roster: who serves, who is drained
cluster/registrations -> files of the pools -> configuration -----+
```

A *roster* is the membership of one pool over time: which servers are in it, and which are being drained.
`daemon/live_pools.py` carries out what the rosters decide, and `saved` keeps them for the next start.
"""

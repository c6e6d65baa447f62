"""Decide whether this node takes traffic: its drains, and the virtual addresses that it cannot serve.

| module | content |
|---|---|
| `component` | `Node`: the drains, the addresses that cannot be forwarded, and who has to follow them |
| `drains` | the store of what operators drained |
| `addresses` | the interface of the features that lead clients to this node: the announcer and VRRP |
| `bound_addresses` | one such feature: `vip_bind_dev` |
| `departure` | whether the other nodes can do without this one |
"""

"""Drains and other changes by operators: their store, and the requests of the API.

`requests` uses `targets` to find the servers that a request names, `listing` to list the overrides, and
`outcome` to say what remains. `drain_requests` has the drains of addresses, and `successors` first hands
them to another node by VRRP. `udp_flows` decides when the UDP flows of a drained server move.
"""

"""Drains and other changes by operators: their store, and the requests of the API.

`requests` uses `targets` to find the servers that a request names, `listing` to list the overrides, and
`outcome` to say what remains. `drain_requests` has the drains of addresses, and `successors` watches whether
another node takes them over by VRRP.
"""

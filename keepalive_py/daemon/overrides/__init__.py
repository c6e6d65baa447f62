"""Drains and other changes by operators: their store, and the requests of the API.

`requests` sets overrides, and `end_requests` ends them. They use `targets` to find the servers that a request
names, `last_server` as their guard, and `outcome` to say what remains. `returns` follows the servers that
come back, and `listing` lists the overrides. `drain_requests` has the drains of addresses, and `successors`
first hands them to another node by VRRP. `udp_flows` decides when the UDP flows of a drained server
move.
"""

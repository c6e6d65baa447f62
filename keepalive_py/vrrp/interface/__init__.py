"""What VRRP changes on the host: addresses, routes, rules, links and packet filters.

- `wanted`, `virtual_links`, `routing`: what the host should have. Pure.
- `writer`: compares that with a `Kernel`, and changes the difference.
- `linux`: the `Kernel` of this host.
- `host_interfaces`: what the protocol sees. Each event starts the writer.
"""

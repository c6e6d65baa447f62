"""What VRRP changes on the host: addresses, routes, rules, links and packet filters.

- `wanted`, `virtual_links`, `routing`: what the host should have. Pure.
- `writer`: compares that with what the host has, and corrects the difference.
- `kernel`, `linux`: the operations that the writer needs, and their implementation for Linux.
- `host_interfaces`: the entry point. The VRRP state machines ask it for their addresses. It schedules a run
  of the writer after such a request, and after a change in the kernel.

A *VMAC* is a macvlan interface with the virtual MAC address. Like an ipvlan, it is stacked on a *base*.
"""

"""Network namespaces that are configured by netlink alone.

Unlike `Namespace.ip`, this needs no external program, and it works in a user namespace.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from ipaddress import ip_interface
from typing import Any, Final

from keepalive_py.kernel.links import Rtnetlink, iproute
from keepalive_py.kernel.namespaces import run_in
from keepalive_py.lab.namespace import Namespace

IFA_F_NODAD: Final = 0x02  # no duplicate address detection, so that an IPv6 address is usable at once


class Host(Namespace):
    """A namespace that is configured through pyroute2. The methods raise KernelError and OSError."""

    def inside(self, work: Callable[[], Any]) -> Any:
        """Run a blocking function in this namespace, in another thread than that of its event loop."""
        return run_in(str(self.path), work)

    def request(self, subject: str, verb: str, **arguments: Any) -> Any:
        """Send a request of pyroute2, such as ("link", "set")."""

        def send() -> Any:
            with iproute(f"{self.name}: {subject} {verb} {arguments}") as route:
                return getattr(route, subject)(verb, **arguments)

        return self.inside(send)

    def index(self, interface: str) -> int:
        return self.call(socket.if_nametoindex, interface)

    def connect(self, interface: str, other: Host, other_interface: str) -> None:
        """Create a veth pair, with both ends up."""
        descriptor = other.descriptor()
        try:
            peer = {"ifname": other_interface, "net_ns_fd": descriptor}
            self.request("link", "add", ifname=interface, kind="veth", peer=peer)
        finally:
            os.close(descriptor)
        for host, name in ((self, interface), (other, other_interface)):
            host.request("link", "set", index=host.index(name), state="up")

    def add_addresses(self, interface: str, *addresses: str) -> None:
        for address in map(ip_interface, addresses):
            attributes = {"index": self.index(interface), "address": str(address.ip)}
            self.request("addr", "add", **attributes, prefixlen=address.network.prefixlen, flags=IFA_F_NODAD)

    def addresses(self, interface: str) -> set[str]:
        index = self.index(interface)
        return {str(entry.address) for entry in self.inside(Rtnetlink().addresses) if entry.ifindex == index}

    def route(self, destination: str, gateway: str, verb: str = "replace") -> None:
        self.request("route", verb, dst=destination, gateway=gateway)

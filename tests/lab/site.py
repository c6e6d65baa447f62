"""A small site in which a node and its real servers share a LAN, set up correctly for a forwarding method.

client 10.1.0.2 -- router -- 10.2.0.0/24: node .1, rs1 .11, rs2 .12, virtual address .100, router .254,
                                          partner .2 (a second node)

IPv6 has fd01:: and fd02:: with the same last numbers.
"""

from __future__ import annotations

import contextlib
import io
import json
import socket
from pathlib import Path
from typing import Any

from keepalive_py.cli.ctl import main
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.waiting import eventually
from lab.daemons import PreloadedKeepalivePy

VIP = {4: "10.2.0.100", 6: "fd02::100"}
LAN = {4: "10.2.0.", 6: "fd02::"}
FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
TIMEOUT = 60.0  # s


def service(
    method: str, version: int = 4, *, protocol: str = "protocol TCP", port: int = 80, local: str = "",
    servers: tuple[str, ...] = (),
) -> str:  # fmt: skip
    """Return a virtual server on port 80. `port` is that of its real servers."""
    lines = [f"virtual_server {VIP[version]} 80 {{", "lvs_sched rr", f"lvs_method {method}", protocol]
    if method == "FNAT":
        pool = local or f"{LAN[version]}50-51 eth0"
        lines = [
            f"local_address_group pool{version} {{\n{pool}\n}}",
            *lines,
            f"laddr_group_name pool{version}",
        ]
    addresses = servers or (f"{LAN[version]}11", f"{LAN[version]}12")
    return "\n".join([*lines, *(f"real_server {each} {port} {{\nweight 1\n}}" for each in addresses), "}\n"])


class Site:
    """The servers accept connections in their kernel, and never read."""

    def __init__(self, directory: Path, method: str) -> None:
        self._stack = contextlib.ExitStack()
        self.hosts = {name: Namespace(name) for name in ("router", "client", "node", "partner", "rs1", "rs2")}
        self.router, self.client, self.node, self.partner, *self.servers = self.hosts.values()
        self.daemon = PreloadedKeepalivePy(self.node, directory, options=("-G",))
        self.listeners: list[socket.socket] = []
        self._wire(method.split()[0])

    def _wire(self, method: str) -> None:
        for name, host in self.hosts.items():
            for setting in (
                "ipv6.conf.default.accept_dad",
                "ipv4.conf.all.rp_filter",
                "ipv4.conf.default.rp_filter",
            ):
                host.sysctl(f"net.{setting}", 0)
            for setting in ("ipv4.conf.all.send_redirects", "ipv4.conf.default.send_redirects"):
                host.sysctl(f"net.{setting}", 0)
            for setting in ("ipv4.ip_forward", "ipv6.conf.all.forwarding"):
                host.sysctl(f"net.{setting}", int(name in ("router", "node", "partner")))
        for name, host in list(self.hosts.items())[1:]:
            link(host, "eth0", self.router, name)
        self.router.ip(
            "link add lan up type bridge mcast_snooping 0",
            *(f"link set {name} master lan" for name in ("node", "partner", "rs1", "rs2")),
            *_addresses("lan", 2, 254),
            *_addresses("client", 1, 1),
            f"route add {VIP[6]} via fd02::1",
        )
        self.client.ip(*_addresses("eth0", 1, 2), *_default_routes(1, 1))
        on_lo = [f"address add {vip} dev lo" for vip in VIP.values()]
        self.node.ip(*_addresses("eth0", 2, 1), *_default_routes(2, 254), *on_lo)
        self.partner.ip(*_addresses("eth0", 2, 2), *_default_routes(2, 254))
        for number, host in enumerate(self.servers, 11):
            host.sysctl("net.ipv4.conf.all.arp_ignore", 1)
            host.sysctl("net.ipv4.conf.all.arp_announce", 2)
            host.ip(
                *_addresses("eth0", 2, number),
                *_default_routes(2, 1 if method == "NAT" else 254),
                *(on_lo if method in ("DR", "TUN") else ()),
                *(("link set tunl0 up", "link set ip6tnl0 up") if method == "TUN" else ()),
            )

    def listen(self, port: int = 80, *, is_own_address: bool = False) -> None:
        for number, host in enumerate(self.servers, 11):
            address = f"::ffff:{LAN[4]}{number}" if is_own_address else "::"
            listener = host.call(
                socket.create_server, (address, port), family=socket.AF_INET6, dualstack_ipv6=True
            )
            self.listeners.append(self._stack.enter_context(listener))

    def start(self, config: str) -> None:
        self.daemon.config.write_text(config)
        self.daemon.start_and_wait()

    def connect(
        self, host: Namespace | None = None, version: int = 4, *, wait: bool = False
    ) -> socket.socket:
        """Begin a connection to the virtual address. It stays until the site is closed."""
        opened = self._stack.enter_context((host or self.client).call(socket.socket, FAMILIES[version]))
        opened.settimeout(TIMEOUT if wait else 0)
        with contextlib.suppress(BlockingIOError, *(() if wait else (ConnectionRefusedError,))):
            opened.connect((VIP[version], 80))
        return opened

    def problems(self) -> set[str]:
        return {problem["kind"] for problem in self.daemon.status()["problems"]}

    def wait_problem(self, kind: str) -> None:
        eventually(lambda: kind in self.problems(), within=TIMEOUT, what=self.daemon.tail, every=0.2)

    def doctor(self, *words: str, host: Namespace | None = None) -> dict[str, Any]:
        return doctor(host or self.node, "--control", str(self.daemon.control), *words)

    def close(self) -> None:
        if self.daemon.child is not None:
            self.daemon.stop()
        self._stack.close()
        for host in self.hosts.values():
            host.close()
        assert not [line for line in self.daemon.lines() if "Traceback" in line], self.daemon.tail()


def doctor(host: Namespace, *words: str) -> dict[str, Any]:
    """Return the result of `keepalive-ctl doctor --json`, whose exit status has to fit it. Without
    `--wait` among the words it hardly waits for a client."""
    with contextlib.redirect_stdout(io.StringIO()) as output:
        status = main(["doctor", "--json", "--wait", "0.1", "--namespace", str(host.path), *words])
    result: dict[str, Any] = json.loads(output.getvalue())
    assert result["state"] == ("ok", "warning", "critical", "unknown")[status]
    return result


def outcomes(result: dict[str, Any], index: int = 0) -> dict[str, str]:
    return {step["step"]: step["outcome"] for step in result["services"][index]["steps"]}


def _addresses(interface: str, network: int, number: int) -> tuple[str, str]:
    return (
        f"address add 10.{network}.0.{number}/24 dev {interface}",
        f"address add fd0{network}::{number}/64 dev {interface} nodad",
    )


def _default_routes(network: int, number: int) -> tuple[str, str]:
    return f"route add default via 10.{network}.0.{number}", f"route add default via fd0{network}::{number}"

"""Each routing daemon beside ours: sessions, confirmation, drain and withdrawal, with a switch that is BIRD.
BIRD and FRR over IPv6 (the cluster uses IPv4), ExaBGP and GoBGP with a feed."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from lab.daemons import PreloadedKeepalivePy
from lab.preload import Preload
from lab.routing_daemons import PROCESSES

from keepalive_py.announcer.render import Switch
from keepalive_py.announcer.status_file import STATUS_FILE
from keepalive_py.config.routing_daemons import ROUTING_DAEMONS
from keepalive_py.lab.cluster import NO_SYSLOG, MakeDaemon, rendered
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.routing import BirdProcess
from keepalive_py.lab.waiting import equal, eventually
from keepalive_py.system import stored_files

VIPS = {4: "192.0.2.10", 6: "2001:db8:1::10"}
PREFIXES = {4: "192.0.2.0/24", 6: "2001:db8:1::/64"}
NODE = {4: "10.1.1.2", 6: "2001:db8::2"}
SWITCH = {4: "10.1.1.1", 6: "2001:db8::1"}

CONFIG = """
bgp_announcer {{
    prefix {prefix}
    routing_daemon {kind} {place}
    state_directory {home}/state
    local_as 65101
    router_id 10.1.1.2
    announce_after 0
    poll 0.5
    confirm_time 30
    drain_time 30
    drain_quiet 6
    peer switch {{
        address {switch}
        local {node}
        remote_as 65000
        bfd off
    }}
}}
virtual_server {vip} 80 {{
    lb_algo rr
    lb_kind NAT
    protocol TCP
    real_server {switch} 80 {{
    }}
}}
"""


IPV6 = {"bird", "frr"}  # the cluster of test_cluster.py runs them over IPv4


class OneNode:
    """A node with a routing daemon, and the switch."""

    def __init__(self, kind: str, directory: Path, make: MakeDaemon) -> None:
        self.directory = directory
        self.family = family = 6 if kind in IPV6 else 4
        self.vip = VIPS[family]
        self.node, self.switch = Namespace("node"), Namespace("switch")
        self.node.sysctl("net.ipv4.ip_forward" if family == 4 else "net.ipv6.conf.all.forwarding", 1)
        link(self.node, "up1", self.switch, "n1")
        prefix_length = "/24" if family == 4 else "/64 nodad"
        self.node.ip(f"addr add dev up1 {NODE[family]}{prefix_length}")
        self.switch.ip(f"addr add dev n1 {SWITCH[family]}{prefix_length}")
        home = directory / "node"
        home.mkdir()
        text = CONFIG.format(
            kind=kind, place=PROCESSES[kind].location(home), home=directory, vip=self.vip,
            prefix=PREFIXES[family], switch=SWITCH[family], node=NODE[family],
        )  # fmt: skip
        self.bird = BirdProcess(self.switch, directory, rendered(text, "bird", Switch("switch")))
        self.routing_daemon = PROCESSES[kind](self.node, home, rendered(text, kind))
        self.daemon = make(self.node, directory)
        self.daemon.config.write_text(text)

    def start(self) -> None:
        self.bird.start()
        self.routing_daemon.start()
        self.daemon.start()

    def status(self) -> dict[str, Any]:
        return stored_files.load(str(self.directory / "state"), STATUS_FILE, dict) or {}

    def seen(self, key: str) -> Any:
        return self.status().get("vips", {}).get(self.vip, {}).get(key)

    def exported_to(self) -> list[str]:
        """Return the neighbours to which the address is exported."""
        status = self.status()
        names = status.get("vips", {}).get(self.vip, {}).get("exported_to") or ()
        return [status["sessions"][name]["neighbour"] for name in names]

    def hops(self) -> str:
        return self.switch.output(["ip", f"-{self.family}", "route", "show", self.vip]).strip()

    def close(self) -> None:
        if self.daemon.child is not None and self.daemon.exit_status() is None:
            self.daemon.kill()
        for process in (self.routing_daemon, self.bird):
            process.kill()
        for home in (self.node, self.switch):
            home.close()


@pytest.fixture(scope="module")
def preload() -> Iterator[Preload]:
    made = Preload()
    yield made
    made.close()


@pytest.fixture(params=ROUTING_DAEMONS)
def one(request: pytest.FixtureRequest, preload: Preload) -> Iterator[OneNode]:
    # FRR, which drops root, has a directory in it; and names of sockets must be short.
    with tempfile.TemporaryDirectory(prefix="one.", dir="/run") as directory:
        Path(directory).chmod(0o755)
        make = partial(PreloadedKeepalivePy, preload=preload, options=NO_SYSLOG)
        made = OneNode(request.param, Path(directory), make)
        try:
            yield made
        finally:
            made.close()


@pytest.mark.release(but=["frr"])  # CI has other cases
def test_an_address_is_announced_drained_and_withdrawn(one: OneNode) -> None:
    one.start()
    tail = one.daemon.tail
    switch = SWITCH[one.family]
    equal(one.exported_to, [switch], within=60, what=lambda: f"exported\n{tail()}")
    assert [each["state"].lower() for each in one.status()["sessions"].values()] == ["established"]
    eventually(one.hops, within=20, what="the switch has a route")
    assert one.bird.draining_gateways(one.vip) == set()

    one.daemon.drain()
    shut = partial(one.bird.draining_gateways, one.vip)
    # Asked all the time: the switch must never be without the route (BIRD would fail to show it).
    eventually(
        lambda: shut() == {NODE[one.family]},
        within=20, what=lambda: f"GRACEFUL_SHUTDOWN at the switch\n{tail()}", every=0.001,
    )  # fmt: skip
    equal(partial(one.seen, "state"), "withdrawn", within=60, what=tail)
    equal(one.hops, "", within=20, what="the switch's route is gone")
    equal(one.exported_to, [], within=20, what=tail)

    one.daemon.undrain()
    equal(one.exported_to, [switch], within=60, what=tail)
    eventually(one.hops, within=20, what="the switch has a route again")
    assert one.daemon.stop() == 0
    assert "exports none of 1 VIPs" in one.daemon.tail()
    equal(one.hops, "", within=20, what="the switch's route is gone")

"""The feeds of routing daemons that do not read interfaces."""

from __future__ import annotations

import asyncio
import io
from ipaddress import ip_address, ip_network
from typing import Any

import pytest
from until import until

from keepalive_py.announcer.routing import exabgp, gobgp
from keepalive_py.announcer.routing.feed import RouteSource, run_feed
from keepalive_py.config.blocks.bgp_attributes import RouteAttributes
from keepalive_py.errors import KernelError
from keepalive_py.kernel.links import InterfaceAddress, Link

A, B, SIX = ip_address("192.0.2.1"), ip_address("192.0.2.2"), ip_address("2001:db8::1")
PREFIXES = (ip_network("192.0.2.0/24"), ip_network("2001:db8::/64"))
SOURCE = RouteSource("kavip", "kadrain", PREFIXES, (65101, 65101))


class Kernel:
    def links(self) -> dict[str, Link]:
        names = ("lo", "kavip", "kadrain", "kahold")
        return {name: Link(index, name, True, True, "dummy") for index, name in enumerate(names, 1)}

    def addresses(self) -> list[InterfaceAddress]:
        return [
            InterfaceAddress(A, 32, 2, 0),
            InterfaceAddress(B, 32, 3, 0),
            InterfaceAddress(SIX, 128, 2, 0),
            InterfaceAddress(ip_address("192.0.2.3"), 32, 4, 0),  # held
            InterfaceAddress(ip_address("192.0.2.4"), 24, 2, 0),  # a network
            InterfaceAddress(ip_address("203.0.113.1"), 32, 2, 0),  # of no prefix
        ]


def test_routes_are_host_addresses_of_the_prefixes_on_the_two_interfaces() -> None:
    assert SOURCE.routes(Kernel()) == {A: False, B: True, SIX: False}  # type: ignore[arg-type]


async def test_exabgp_receives_changes() -> None:
    out = io.StringIO()
    sink = exabgp.Feed(SOURCE, output=out)
    await sink.send({A: False, SIX: False})
    await sink.send({A: True, SIX: False})
    await sink.send({A: True})
    assert out.getvalue().splitlines() == [
        "announce route 192.0.2.1/32 next-hop self",
        "announce route 2001:db8::1/128 next-hop self",
        "show adj-rib out",
        "announce route 192.0.2.1/32 next-hop self community [65535:0] as-path [ 65101 65101 65101 ]",
        "withdraw route 2001:db8::1/128 next-hop self",
    ]


# As GoBGP 3.10 prints it: announced, draining, learned, and not in our prefixes.
TABLE: dict[str, Any] = {
    "192.0.2.1/32": [{"attrs": [{"type": 1, "value": 2}, {"type": 3, "nexthop": "0.0.0.0"}]}],
    "192.0.2.2/32": [{"attrs": [{"type": 8, "communities": [4294901760]}]}],
    "192.0.2.7/32": [{"attrs": [], "neighbor-ip": "10.0.1.1"}],
    "192.0.2.8/32": [{"attrs": [], "peer-address": "10.0.1.1"}],  # learned, as GoBGP 4 prints it
    "198.51.100.1/32": [{"attrs": []}],
    "192.0.2.0/24": [{"attrs": []}],
}


def test_the_table_of_gobgp_is_read() -> None:
    source = RouteSource("kavip", "kadrain", PREFIXES)
    assert gobgp.parse_table(TABLE, source) == {
        A: (RouteAttributes(), ()),
        B: (RouteAttributes().draining(), ()),
    }
    assert gobgp.parse_table(None, source) == {}


async def test_gobgp_receives_what_differs_from_its_table(monkeypatch: pytest.MonkeyPatch) -> None:
    said: list[str] = []

    async def run(argv: list[str]) -> str:
        said.append(" ".join(argv))
        return ""

    async def run_json(argv: list[str]) -> Any:
        return TABLE if argv[-1] == "ipv4" else {}

    monkeypatch.setattr(gobgp, "run", run)
    monkeypatch.setattr(gobgp, "run_json", run_json)
    await gobgp.Feed(SOURCE, "10.0.0.1:50051").send({A: True, SIX: False})
    assert said == [
        "gobgp -u 10.0.0.1 -p 50051 global rib del -a ipv4 192.0.2.2/32",
        "gobgp -u 10.0.0.1 -p 50051 global rib add -a ipv4 192.0.2.1/32 community 65535:0 aspath 65101 65101",
        "gobgp -u 10.0.0.1 -p 50051 global rib add -a ipv6 2001:db8::1/128",
    ]


@pytest.mark.parametrize("start", ["neighbor 10.0.1.1", "10.0.1.1"], ids=["ExaBGP 4", "ExaBGP 5"])
async def test_exabgp_loses_the_routes_of_an_earlier_feed(start):
    out = io.StringIO()
    sink = exabgp.Feed(SOURCE, output=out)
    await sink.send({A: False})
    routes = (f"{start} ipv4 unicast {address}/32 next-hop self\n" for address in (A, B, "198.51.100.1"))
    reply = "".join(routes).encode()
    assert [sink.on_input(part) for part in (reply[:70], reply[70:])] == [False, True]
    await sink.send({A: False})
    assert out.getvalue().splitlines()[2:] == ["withdraw route 192.0.2.2/32 next-hop self"]


@pytest.mark.slow
async def test_an_interrupted_dump_is_repeated_and_withdraws_nothing(monkeypatch):
    dumps = [{A: False}, None, None, {A: True}]

    def routes(_source, _kernel):
        if (dump := dumps.pop(0)) is None:
            raise KernelError("interrupted", 4)
        return dump

    out, changed = io.StringIO(), asyncio.Event()
    monkeypatch.setattr(RouteSource, "routes", routes)
    task = asyncio.create_task(run_feed(exabgp.Feed(SOURCE, output=out), changed, 60))
    await until(out.getvalue)
    changed.set()
    await until(lambda: "65535:0" in out.getvalue())
    task.cancel()
    assert "withdraw" not in out.getvalue()

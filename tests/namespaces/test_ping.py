"""PING_CHECK in a namespace: both kinds of socket, and the ways not to be reachable."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Iterator
from ipaddress import ip_address
from pathlib import Path

import pytest
from lab.verdicts import first_verdict

from keepalive_py.checkers import REGISTRY
from keepalive_py.checkers.ping import PingCheck
from keepalive_py.checkers.tcp import TcpCheck
from keepalive_py.health.verdict import PASSED, Failed, Reason, Verdict
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.net import Endpoint
from keepalive_py.probing import Engine

RANGE = Path("/proc/sys/net/ipv4/ping_group_range")


class Pinger:
    """An engine in a namespace; the far end has 10.0.0.2 and fd00::2."""

    def __init__(self, groups: str) -> None:
        self.here, self.there = Namespace("here"), Namespace("there")
        link(self.here, "veth-a", self.there, "veth-b")
        self.here.ip("address add 10.0.0.1/24 dev veth-a", "address add fd00::1/64 dev veth-a nodad")
        self.there.ip("address add 10.0.0.2/24 dev veth-b", "address add fd00::2/64 dev veth-b nodad")
        self.here.call(RANGE.write_text, groups)

    def ask(self, address: str, timeout: float = 10.0) -> Verdict:
        check = PingCheck(target=Endpoint(ip_address(address), 0), connect_timeout=timeout)
        return self.here.run(first_verdict(check))

    def close(self) -> None:
        self.here.close()
        self.there.close()


@pytest.fixture(params=["0 0", "1 0"], ids=["unprivileged", "raw"])
def pinger(request: pytest.FixtureRequest) -> Iterator[Pinger]:
    if os.geteuid() != 0:
        pytest.skip("lacking: root")
    made = Pinger(request.param)
    yield made
    made.close()


@pytest.mark.parametrize("address", ["10.0.0.2", "fd00::2"])
def test_who_is_there_passes(pinger: Pinger, address: str) -> None:
    assert pinger.ask(address) == PASSED


@pytest.mark.parametrize("address", ["10.77.0.1", "fd77::1"])
def test_a_network_without_a_route_fails_at_once(pinger: Pinger, address: str) -> None:
    verdict = pinger.ask(address)
    assert isinstance(verdict, Failed)
    assert verdict.reason is Reason.UNREACHABLE


@pytest.mark.parametrize(
    ("address", "route"), [("10.77.0.1", "10.77.0.0/16 via 10.0.0.2"), ("fd77::1", "fd77::/16 via fd00::2")]
)
def test_a_router_that_says_unreachable_is_believed(pinger: Pinger, address: str, route: str) -> None:
    pinger.here.ip(f"route add {route}")
    pinger.there.ip(f"route add unreachable {route.split()[0]}")
    pinger.there.sysctl("net.ipv4.ip_forward", 1)
    pinger.there.sysctl("net.ipv6.conf.all.forwarding", 1)
    verdict = pinger.ask(address)
    assert isinstance(verdict, Failed)
    assert verdict.reason is Reason.UNREACHABLE


@pytest.mark.parametrize("address", ["10.0.0.9", "fd00::9"])
def test_a_neighbour_that_is_not_there_fails(pinger: Pinger, address: str) -> None:
    verdict = pinger.ask(address)
    assert isinstance(verdict, Failed)
    assert verdict.reason in (Reason.UNREACHABLE, Reason.TIMEOUT)


def test_silence_fails_in_time(pinger: Pinger) -> None:
    pinger.there.sysctl("net.ipv4.icmp_echo_ignore_all", 1)
    verdict = pinger.ask("10.0.0.2", timeout=0.3)
    assert verdict == Failed(Reason.TIMEOUT, "no echo reply in time")


async def rounds(checks, between):
    """Return the verdicts of two rounds of the checks by one engine."""
    engine = Engine(registry=REGISTRY, on_error=lambda _reason, _text: None)
    engine.attach(asyncio.get_running_loop())
    found = []
    try:
        for step in (between, lambda: None):
            futures = [asyncio.get_running_loop().create_future() for _ in checks]
            subscriptions = [
                engine.add(
                    check, lambda verdict, *_, future=future: future.set_result(verdict) or 99.0, first_in=0.0
                )
                for check, future in zip(checks, futures, strict=True)
            ]
            found.append(await asyncio.gather(*futures))
            for subscription in subscriptions:
                engine.remove(subscription)
            await asyncio.to_thread(step)
    finally:
        await engine.close()
    return found


def test_checks_follow_an_interface_that_is_created_anew(pinger):
    def recreate():
        pinger.here.ip("link delete veth-a")
        link(pinger.here, "veth-a", pinger.there, "veth-b")
        pinger.here.ip("address add 10.0.0.1/24 dev veth-a")
        pinger.there.ip("address add 10.0.0.2/24 dev veth-b")

    with pinger.there.call(socket.create_server, ("", 80)):
        options = {"target": Endpoint(ip_address("10.0.0.2"), 80), "bind_if": "veth-a"}
        checks = [PingCheck(**options), TcpCheck(half_open=True, **options), TcpCheck(**options)]

        assert pinger.here.run(rounds(checks, recreate)) == [[PASSED] * 3] * 2


def test_dead_neighbours_do_not_fill_the_socket(pinger):
    pinger.here.ip("route add 10.1.0.0/16 dev veth-a")
    addresses = [*(ip_address("10.1.0.1") + number for number in range(400)), ip_address("10.0.0.2")]
    checks = [PingCheck(target=Endpoint(address, 0), connect_timeout=1.0) for address in addresses]

    for *dead, alive in pinger.here.run(rounds(checks, lambda: None)):
        assert ({type(verdict) for verdict in dead}, alive) == ({Failed}, PASSED)

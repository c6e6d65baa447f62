"""Addresses on a real kernel's interfaces, and its ECMP choice."""

from __future__ import annotations

import asyncio
import random
import socket
from collections import Counter
from collections.abc import Callable, Iterator
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import pytest

from keepalive_py.announcer.reporter import Reporter
from keepalive_py.announcer.uplink_monitor import UplinkMonitor
from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer, UplinkConfig
from keepalive_py.control.event_log import EventLog
from keepalive_py.ecmp import linux
from keepalive_py.ecmp.flow import Flow, NextHop
from keepalive_py.kernel.address_ownership import Ownership
from keepalive_py.kernel.address_placement import AddressPlacement, Position
from keepalive_py.kernel.codecs.rtnetlink import RTM_NEWADDR, decode_place
from keepalive_py.kernel.links import ADDRESS_GROUPS, Rtnetlink
from keepalive_py.kernel.netlink import NETLINK_ROUTE, NetlinkSocket
from keepalive_py.lab.namespace import Namespace
from keepalive_py.net import Protocol

NAMES = {Position.ANNOUNCE: "kavip", Position.DRAIN: "kadrain", Position.HOLD: "lo"}
V4, V6 = ip_address("192.0.2.1"), ip_address("2001:db8::1")


@pytest.fixture
def home() -> Iterator[Namespace]:
    made = Namespace("announcer")
    yield made
    made.close()


class Placement:
    """An AddressPlacement whose methods run in the namespace `home`."""

    def __init__(self, home: Namespace, directory: Path) -> None:
        ownership = Ownership(str(directory))
        ownership.load()
        self._home = home
        self._kernel = Rtnetlink()
        self._loopback = AddressPlacement(self._kernel, ownership, NAMES)

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method = getattr(self._loopback, name)
        return lambda *words: self._home.run(self._kernel.run(method, *words))


def loopback(home: Namespace, directory: Path) -> Placement:
    made = Placement(home, directory)
    made.prepare()
    return made


def where(home: Namespace, address: object) -> list[str]:
    lines = home.output(["ip", "-o", "addr", "show"]).splitlines()
    return [line.split()[1] for line in lines if f" {address}/" in line]


def test_addresses_move_between_interfaces_that_are_made(home: Namespace, tmp_path: Path) -> None:
    ours = loopback(home, tmp_path)
    for position, name in NAMES.items():
        assert ours.place({V4: position, V6: position}).refused == []
        assert where(home, V4) == where(home, V6) == [name]
    assert "tentative" not in home.output(["ip", "-6", "addr"])
    ours.place({})
    assert where(home, V4) == where(home, V6) == []


def test_an_address_is_added_before_it_is_removed_from_the_old_interface(
    home: Namespace, tmp_path: Path
) -> None:
    """Or a routing daemon withdraws the route. Of an IPv6 address the kernel tells late."""
    ours = loopback(home, tmp_path)
    ours.place({V4: Position.ANNOUNCE, V6: Position.ANNOUNCE})
    heard: list[tuple[object, bool]] = []
    with home.call(NetlinkSocket, NETLINK_ROUTE, groups=ADDRESS_GROUPS) as listener:
        for position in [Position.DRAIN, Position.ANNOUNCE] * 4:
            ours.place({V4: position, V6: position})
            for message in listener.notifications():
                assert message is not None
                place = decode_place(message.payload)
                assert place is not None
                heard.append((place[0], message.type == RTM_NEWADDR))
    for address in (V4, V6):
        assert [new for each, new in heard if each == address] == [True, False] * 8


def test_a_deleted_interface_of_the_announcer_is_restored(home: Namespace, tmp_path: Path) -> None:
    ours = loopback(home, tmp_path)
    ours.place({V4: Position.ANNOUNCE, V6: Position.ANNOUNCE})
    home.output(["ip", "link", "delete", "kavip"])
    assert [text.split(":")[1] for text in ours.place({V4: Position.ANNOUNCE}).refused] == [
        " there is no such interface"
    ]
    assert ours.restore_interfaces() == ["kavip"]
    home.output(["ip", "link", "set", "kadrain", "down"])
    assert ours.restore_interfaces() == ["kadrain"]
    assert ours.restore_interfaces() == []
    assert ours.place({V4: Position.ANNOUNCE, V6: Position.DRAIN}).refused == []
    assert where(home, V4) == ["kavip"]
    assert where(home, V6) == ["kadrain"]


def test_the_kernel_keeps_our_mark_so_a_foreign_twin_is_safe(home: Namespace, tmp_path: Path) -> None:
    ours = loopback(home, tmp_path)
    ours.place({V4: Position.ANNOUNCE})
    home.ip(f"addr del {V4}/32 dev kavip", f"addr add {V4}/32 dev kavip")  # without our mark
    assert ours.place({}).moved == []
    assert where(home, V4) == ["kavip"]


def test_a_lost_state_file_leaks_nothing(home: Namespace, tmp_path: Path) -> None:
    loopback(home, tmp_path / "one").place({V4: Position.ANNOUNCE, V6: Position.DRAIN})
    ours = loopback(home, tmp_path / "two")
    assert ours.found() == {V4: Position.ANNOUNCE, V6: Position.DRAIN}
    ours.place({})
    assert where(home, V4) == where(home, V6) == []


def test_a_thousand_addresses_are_a_few_batches(home: Namespace, tmp_path: Path) -> None:
    ours = loopback(home, tmp_path)
    many = [ip_address(int(ip_address("198.18.0.0")) + number) for number in range(1000)]
    assert ours.place(dict.fromkeys(many, Position.ANNOUNCE)).refused == []
    assert ours.place(dict.fromkeys(many, Position.HOLD)).refused == []
    assert home.output(["ip", "-o", "-4", "addr", "show", "dev", "lo"]).count("198.18.") == 1000
    ours.place({})


UPLINK = UplinkConfig(name="left", interface="d0", neighbour=ip_address("10.0.0.2"))


def test_a_neighbour_that_does_not_answer_wakes_the_announcer_at_once(home: Namespace) -> None:
    home.ip("link add d0 type dummy", "link set d0 arp on up", "addr add 10.0.0.1/24 dev d0")
    for name, value in {"retrans_time_ms": 10, "mcast_solicit": 1}.items():
        home.sysctl(f"net.ipv4.neigh.d0.{name}", value)

    async def monitor() -> None:
        failures = asyncio.Queue[str]()
        reporter = Reporter(EventLog(), Counter())
        uplinks = UplinkMonitor(Rtnetlink(), reporter, on_failure=lambda: failures.put_nowait("failed"))
        uplinks.configure(BgpAnnouncer(uplinks=(UPLINK,)))
        try:
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
                sock.sendto(b"", ("10.0.0.3", 9))  # not the uplink's
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(failures.get(), 0.3)
                sock.sendto(b"", (str(UPLINK.neighbour), 9))
                await asyncio.wait_for(failures.get(), 10)
        finally:
            uplinks.close()

    home.run(monitor())


@pytest.mark.release  # too long for CI
def test_an_uplink_stays_down_while_the_kernel_looks_for_its_neighbour_again(home: Namespace) -> None:
    home.ip("link add d0 type dummy", "link set d0 arp on up", "addr add 10.0.0.1/24 dev d0")
    for name, value in {"retrans_time_ms": 50, "mcast_solicit": 1}.items():
        home.sysctl(f"net.ipv4.neigh.d0.{name}", value)

    async def monitor() -> list[str]:
        uplinks = UplinkMonitor(Rtnetlink(), Reporter(EventLog(), Counter()), on_failure=lambda: None)
        uplinks.configure(BgpAnnouncer(uplinks=(UPLINK,)))
        neighbours = []
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            while neighbours.count("failed") < 10:
                sock.sendto(b"", (str(UPLINK.neighbour), 9))  # as a BGP daemon that tries to connect
                await uplinks.update({})
                neighbours.append(uplinks.status()["left"]["neighbour"])
        uplinks.close()
        return neighbours

    neighbours = home.run(monitor())
    assert set(neighbours[neighbours.index("failed") :]) == {"failed"}


SEED = 7
HOPS = [NextHop("10.0.0.2"), NextHop("10.0.0.3"), NextHop("10.0.0.4", 2)]
SOURCES = ["10.0.0.1", "10.9.9.9", "203.0.113.77"]


@pytest.mark.parametrize("policy", [linux.LAYER3, linux.LAYER4])
def test_the_kernel_chooses_as_we_say(home: Namespace, policy: int) -> None:
    home.sysctl("net.ipv4.fib_multipath_hash_policy", policy)
    home.sysctl("net.ipv4.fib_multipath_hash_seed", SEED)
    home.ip("link add d0 type dummy", "link set d0 up", "addr add 10.0.0.1/24 dev d0")
    home.ip(*(f"addr add {source}/32 dev d0" for source in SOURCES[1:]))
    hops = " ".join(f"nexthop via {hop.name} dev d0 weight {hop.weight}" for hop in HOPS)
    home.ip(f"route add 192.0.2.0/24 {hops}")
    chance = random.Random(1)
    flows = [
        Flow(
            ip_address(chance.choice(SOURCES)),
            ip_address(f"192.0.2.{chance.randrange(1, 255)}"),
            Protocol.TCP,
            chance.randrange(1, 65536),
            chance.choice([80, 443, chance.randrange(1, 65536)]),
        )
        for _ in range(200)
    ]
    questions = [
        f"route get {flow.destination} from {flow.source} ipproto tcp "
        f"sport {flow.source_port} dport {flow.destination_port}"
        for flow in flows
    ]
    answers = home.output(["ip", "-batch", "-"], stdin="\n".join(questions) + "\n")
    chosen = [line.split(" via ")[1].split()[0] for line in answers.splitlines() if " via " in line]
    said = [linux.choose(linux.flow_hash(flow, SEED, policy), HOPS).name for flow in flows]
    assert said == chosen

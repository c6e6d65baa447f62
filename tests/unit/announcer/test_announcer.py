"""The announcer at work, in a daemon of its own on a virtual clock."""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest

from keepalive_py.announcer.drains import COUNTER_INTERVAL
from keepalive_py.announcer.routing import bird
from keepalive_py.announcer.routing.client import Exports, RoutingDaemonError, Session
from keepalive_py.dataplane.interface import Counters
from keepalive_py.node.drains import ALL, Drain
from keepalive_py.pytest_plugin import StartDaemon
from keepalive_py.system import log
from keepalive_py.testing import Daemon

VIP = "192.0.2.10"
CONFIG = """
bgp_announcer {{
    prefix 192.0.2.0/24
    state_directory {directory}
    announce_after 0
    drain_time 60
    drain_quiet 3
    uplink left {{
        interface eth1
    }}
    uplink right {{
        interface eth2
    }}
}}
virtual_server 192.0.2.10 80 {{
    lb_algo rr
    lb_kind NAT
    protocol TCP
    real_server 10.0.0.1 80 {{
    }}
}}
"""


@pytest.fixture
async def lb(mock_daemon: StartDaemon, tmp_path: Path) -> Daemon:
    lb = await mock_daemon(CONFIG.format(directory=tmp_path))
    await lb.advance(5)
    await lb.expect_announced(VIP)
    return lb


def kinds(lb: Daemon) -> list[str]:
    return [each["kind"] for each in announcer(lb).reporter.latest if each["kind"].startswith("uplink")]


def announcer(lb: Daemon):  # type: ignore[no-untyped-def]
    work = lb.announcer.task
    assert work is not None
    return work


@pytest.mark.slow
async def test_a_withheld_or_damped_address_is_a_problem(lb):
    async def problems(*, carrier, after):
        for name in ("eth1", "eth2"):
            lb.network.set_link(name, carrier=carrier)
        await lb.advance(after)
        return [each.kind for each in lb.runtime.components.problems() if VIP in each.where]

    for _ in range(4):
        assert await problems(carrier=False, after=2) == ["address_withheld"]
        last = await problems(carrier=True, after=6)
    assert last == ["address_damped"]
    assert announcer(lb).status["vips"][VIP]["why"].startswith("damped until ")
    assert await problems(carrier=True, after=120) == []
    await lb.expect_announced(VIP)


async def test_addresses_are_withdrawn_when_the_last_uplink_fails(lb: Daemon) -> None:
    assert kinds(lb) == ["uplink_up", "uplink_up"]
    lb.network.set_link("eth1", carrier=False)
    await lb.advance(2)
    await lb.expect_announced(VIP)
    lb.network.set_link("eth2", carrier=False)
    await lb.advance(2)
    await lb.expect_announced()
    lb.network.set_link("eth1", carrier=True)
    await lb.advance(10)
    await lb.expect_announced(VIP)
    assert kinds(lb)[2:] == ["uplink_down", "uplink_down", "uplinks_lost", "uplink_up", "uplinks_back"]
    assert announcer(lb).status["uplinks"]["right"]["detail"] == "eth2 has no carrier"


async def test_a_deleted_interface_is_restored(lb: Daemon) -> None:
    lb.network.remove_link("kavip")
    await lb.advance(2)
    await lb.expect_announced(VIP)
    lb.network.set_link("kavip", up=False)
    await lb.advance(2)
    assert lb.network.links()["kavip"].up
    assert sum("kavip was removed" in each["text"] for each in announcer(lb).reporter.latest) == 2


def count(lb: Daemon, connections: int) -> None:
    (key,) = lb.balancer.writer.mirror.present
    lb.dataplane.set_counters(key, Counters(connections=connections))


async def test_a_drain_lasts_while_connections_come(lb: Daemon) -> None:
    """The kernel tells how many there were every two seconds: in between, nothing new is no news."""
    lb.announcer._node.drains.change(ALL, Drain(by="test"))
    for number in range(1, 6):
        count(lb, number)
        await lb.advance(3 + COUNTER_INTERVAL - 1)
        assert (await lb.announcements())[VIP] == "draining"
    await lb.advance(3 + COUNTER_INTERVAL + 1)
    await lb.expect_announced()


@pytest.mark.slow
async def test_a_drain_ends_when_its_time_is_over(lb: Daemon) -> None:
    lb.announcer._node.drains.change(ALL, Drain(by="test"))
    for number in range(1, 30):
        count(lb, number)
        await lb.advance(2)
    assert (await lb.announcements())[VIP] == "draining"
    count(lb, 99)
    await lb.advance(4)
    await lb.expect_announced()


@pytest.mark.slow
async def test_an_internal_error_does_not_end_the_polling(
    mock_daemon: StartDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    questions = 0

    class Odd(bird.Client):
        async def sessions(self) -> list[Session]:
            nonlocal questions
            questions += 1
            if questions == 1:
                raise KeyError("neighbour")
            return [Session("up1", None, True, "Established")]

        async def exported(self, sessions: Sequence[Session]) -> Exports:
            return {session.name: {} for session in sessions}

    monkeypatch.setattr(bird, "Client", Odd)
    before = log.internal_errors["the routing monitor"]
    config = CONFIG.format(directory=tmp_path).replace(
        "announce_after 0", f"announce_after 0\n routing_daemon bird {tmp_path}/bird.ctl"
    )
    lb = await mock_daemon(config)
    await lb.advance(30)
    assert questions > 1
    assert log.internal_errors["the routing monitor"] == before + 1
    assert announcer(lb).routing.sessions["up1"].established


@pytest.mark.slow
async def test_changing_errors_of_a_routing_daemon_are_logged_once(
    mock_daemon: StartDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    questions = 0

    class Garbled(bird.Client):
        async def sessions(self) -> list[Session]:
            nonlocal questions
            questions += 1
            raise RoutingDaemonError(f"garbage {questions}")

    monkeypatch.setattr(bird, "Client", Garbled)
    said: list[str] = []
    monkeypatch.setattr(log, "warning", lambda text, **_: said.append(text))
    config = CONFIG.format(directory=tmp_path).replace(
        "announce_after 0", f"announce_after 0\n routing_daemon bird {tmp_path}/bird.ctl\n poll 0.5"
    )
    lb = await mock_daemon(config)
    await lb.advance(60)
    assert questions > 100
    assert sum("garbage" in line for line in said) == 1


@pytest.mark.slow
async def test_an_internal_error_during_a_withdrawal_does_not_stop_a_reload(
    mock_daemon: StartDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Odd(bird.Client):
        async def sessions(self) -> list[Session]:
            raise KeyError("neighbour")

    monkeypatch.setattr(bird, "Client", Odd)
    config = CONFIG.format(directory=tmp_path).replace(
        "announce_after 0", f"announce_after 0\n routing_daemon bird {tmp_path}/bird.ctl"
    )
    lb = await mock_daemon(config)
    await lb.advance(5)
    await lb.expect_announced(VIP)
    other = config.replace("virtual_server 192.0.2.10", "virtual_server 192.0.2.11")
    assert await lb.reload(other)
    await lb.advance(5)
    await lb.expect_announced("192.0.2.11")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("exports", "is_unconfirmed"),
    [
        ({"left": [], "right": [ip_address(VIP)]}, False),
        ({"left": [ip_network("192.0.2.0/24")]}, False),
        ({}, True),
        ({"left": [ip_address("192.0.2.11"), ip_network("2001:db8::/64")]}, True),
    ],
)
async def test_any_exported_route_to_an_address_confirms_it(
    mock_daemon, tmp_path, monkeypatch, exports, is_unconfirmed
):
    class Exporting(bird.Client):
        async def sessions(self):
            return [Session(name, None, True) for name in exports]

        async def exported(self, sessions):
            return {name: dict.fromkeys(routes) for name, routes in exports.items()}

    monkeypatch.setattr(bird, "Client", Exporting)
    config = CONFIG.format(directory=tmp_path).replace(
        "announce_after 0", f"announce_after 0\n routing_daemon bird {tmp_path}/bird.ctl"
    )
    lb = await mock_daemon(config)
    await lb.advance(5)
    await lb.expect_announced(VIP)
    assert [held.is_unconfirmed for held in lb.announcer.addresses()] == [is_unconfirmed]

"""Half-open TCP checks against real listeners. They need CAP_NET_RAW."""

from __future__ import annotations

import select
import socket
from typing import Any

import pytest
from test_engine_tcp import at, closed_port, listening

from keepalive_py.checkers.tcp import TcpCheck
from keepalive_py.health.verdict import PASSED, Failed, Reason, Unknown
from keepalive_py.net import parse_address
from keepalive_py.probing.errno_map import LocalProbeError
from keepalive_py.probing.packets import half_open

pytestmark = pytest.mark.needs("CAP_NET_RAW")


def check(port: int, address: str = "127.0.0.1", **more: Any) -> TcpCheck:
    return TcpCheck(target=at(port, address), half_open=True, **more)


@pytest.mark.slow
@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
async def test_an_open_port_passes_and_its_program_sees_nothing(real: Any, address: str) -> None:
    with listening(address) as sock:
        for _ in range(3):
            assert await real.ask(check(sock.getsockname()[1], address)) == PASSED
        assert select.select([sock], [], [], 0.1)[0] == []


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
async def test_a_closed_port_is_refused(real: Any, address: str) -> None:
    verdict = await real.ask(check(closed_port(), address))

    assert verdict == Failed(Reason.REFUSED, "Connection refused")


@pytest.mark.slow
async def test_a_silent_host_is_a_timeout(real: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """A full backlog drops the SYN, also the repeated ones."""
    monkeypatch.setattr(half_open, "FIRST_RETRY_DELAY", 0.05)
    with listening(backlog=0) as sock:
        port = sock.getsockname()[1]
        fillers = [socket.socket() for _ in range(4)]
        for filler in fillers:
            filler.setblocking(False)
            filler.connect_ex(("127.0.0.1", port))
        verdict = await real.ask(check(port, connect_timeout=0.3))
        for filler in fillers:
            filler.close()

    assert verdict == Failed(Reason.TIMEOUT, "no connection in time")


async def test_a_lost_syn_is_repeated(real: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(half_open, "FIRST_RETRY_DELAY", 0.05)
    sent: list[int] = []
    send = half_open.HalfOpenCheck.send

    def lose_first(check: half_open.HalfOpenCheck) -> None:
        sent.append(check.sequence)
        if len(sent) > 1:
            send(check)

    monkeypatch.setattr(half_open.HalfOpenCheck, "send", lose_first)
    with listening() as sock:
        assert await real.ask(check(sock.getsockname()[1])) == PASSED
    assert len(sent) == 2


async def test_it_leaves_from_the_address_port_and_mark_of_the_check(real: Any) -> None:
    source = {"bindto": parse_address("127.0.0.77"), "bind_port": closed_port(), "fwmark": 5, "bind_if": "lo"}
    with listening("0.0.0.0") as sock:
        assert await real.ask(check(sock.getsockname()[1], **source)) == PASSED
    ((key, syn_socket),) = real.engine.half_open._sockets.items()

    assert (key[0].mark, key[0].interface) == (5, "lo")
    assert syn_socket.source == at(source["bind_port"], "127.0.0.77")


async def test_without_the_capability_nothing_is_known(real: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    real_open = half_open.open_socket

    def refuse(family: int, kind: int, *more: Any) -> Any:
        if kind == socket.SOCK_RAW:
            raise LocalProbeError(Reason.LOCAL_ERROR, "socket: Operation not permitted")
        return real_open(family, kind, *more)

    monkeypatch.setattr(half_open, "open_socket", refuse)

    assert await real.ask(check(80)) == Unknown(Reason.LOCAL_ERROR, "half_open needs CAP_NET_RAW")

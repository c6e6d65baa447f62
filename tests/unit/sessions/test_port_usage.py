"""How full local addresses are."""

from __future__ import annotations

import json
from ipaddress import ip_address

import pytest

from keepalive_py.cli import ctl
from keepalive_py.kernel import conntrack
from keepalive_py.sessions import kernel
from keepalive_py.sessions.model import Session
from keepalive_py.sessions.port_usage import AVAILABLE_PORTS, address_usage

FAILURES = {"insert_failed": 11, "drop": 2, "early_drop": 0, "search_restart": 256}


def session(local: str, server: str, number: int, virtual: str = "192.0.2.1") -> Session:
    def packed(text: str) -> bytes:
        return ip_address(text).packed if text else b""

    return Session(
        6, packed("203.0.113.1"), number, packed(virtual), 80,
        packed(local), number, packed(server), 8080, "ESTABLISHED", 900,
    )  # fmt: skip


SESSIONS = [
    *[session("10.0.0.200", "10.0.0.1", number) for number in range(2000, 2030)],
    *[session("10.0.0.200", "10.0.0.2", number, "192.0.2.2") for number in range(2000, 2010)],
    *[session("10.0.0.201", "10.0.0.1", number) for number in range(3000, 3035)],
    session("", "10.0.0.3", 4000),
]


def test_the_busiest_real_server_of_each_local_address_counts() -> None:
    second, first = address_usage(SESSIONS)
    assert (str(first.address), first.services, first.sessions) == ("10.0.0.200", 2, 40)
    assert (first.busiest, first.busiest_sessions) == ("TCP 10.0.0.1:8080", 30)
    assert (str(second.address), second.busiest_sessions, second.ports_used_ratio) == (
        "10.0.0.201",
        35,
        35 / AVAILABLE_PORTS,
    )


def test_sessions_without_a_local_address_are_not_counted() -> None:
    assert address_usage(SESSIONS[-1:]) == []


@pytest.fixture
def tables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kernel, "read", lambda shorten: SESSIONS)
    monkeypatch.setattr(conntrack, "read_failures", lambda: FAILURES)


@pytest.mark.usefixtures("tables")
def test_the_command_as_text(capsys: pytest.CaptureFixture[str]) -> None:
    assert ctl.main(["local-addresses"]) == 0
    heading, first, second, told = capsys.readouterr().out.splitlines()
    assert first.split() == ["10.0.0.201", "1", "35", "TCP", "10.0.0.1:8080", "35", "0.1%"]
    assert second.split()[0] == "10.0.0.200"
    assert told == "conntrack errors since boot: insert_failed 11, drop 2, early_drop 0, search_restart 256"


@pytest.mark.usefixtures("tables")
def test_the_command_as_json_and_its_threshold(capsys: pytest.CaptureFixture[str]) -> None:
    assert ctl.main(["local-addresses", "--json", "--warn", "0.05"]) == 2
    captured = capsys.readouterr()
    document = json.loads(captured.out)
    assert document["local_addresses"][0]["ports_used_ratio"] == round(35 / AVAILABLE_PORTS, 4)
    assert document["conntrack"]["drop"] == 2
    assert captured.err.startswith(
        "10.0.0.201 uses 0% of its ports to TCP 10.0.0.1:8080: add local addresses"
    )


def test_a_host_without_ipvs_is_a_sentence(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(kernel, "SERVICES", kernel.Path("/nonexistent/ip_vs"))
    assert ctl.main(["local-addresses"]) == 1
    assert "a kernel with IPVS" in capsys.readouterr().err


def test_a_patched_kernel_has_its_own_range_of_ports(tmp_path, monkeypatch):
    monkeypatch.setattr(kernel, "PORT_RANGE", (tmp_path / "min", tmp_path / "max"))
    assert kernel.local_ports() == AVAILABLE_PORTS
    for path, port in zip(kernel.PORT_RANGE, (5000, 65535), strict=True):
        path.write_text(f"{port}\n")
    assert address_usage(SESSIONS, kernel.local_ports())[0].ports_used_ratio == 35 / 60536

"""The summary of the client's connections, the requirements of a lab, and its command socket."""

from __future__ import annotations

import io
import os
import socket
import threading
from pathlib import Path

import pytest

from keepalive_py.lab import command_server, requirements
from keepalive_py.lab.scenarios import RESET, SCENARIOS, ClientImpact, client_impact, title
from keepalive_py.lab.traffic import Attempt


def test_the_impact_counts_resets_and_failures_apart_and_the_longest_silence() -> None:
    attempts = [
        Attempt(0.0, 0.5, "early"),  # before the scenario
        Attempt(1.0, 1.1, "rs1"),
        Attempt(1.1, 1.2, "", RESET),
        Attempt(1.2, 1.3, "", "Connection refused"),
        Attempt(1.3, 1.9, "rs2"),
        Attempt(1.9, 2.0, "rs1"),
    ]
    impact = client_impact(attempts, 1.0)
    assert impact == ClientImpact(5, 1, ("Connection refused",), 0.8)
    assert str(impact) == "client: 5 connections, 1 reset, 1 failed, longest time without a reply 800 ms"
    assert client_impact([], 1.0).connections == 0


def test_every_scenario_has_a_title_and_a_description() -> None:
    assert len({title(scenario) for scenario in SCENARIOS}) == len(SCENARIOS)
    assert all(scenario.__doc__ for scenario in SCENARIOS)


@pytest.mark.parametrize("kind", requirements.PROCESSES)
def test_a_machine_without_the_programs_is_told_which(monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setenv("PATH", "/nowhere")
    monkeypatch.setattr(requirements.PROCESSES[kind], "packages", {"no-such-daemon": "its-package"})
    missing = requirements.lacking(kind)
    assert "no-such-daemon (Debian package its-package)" in missing
    assert "nft (Debian package nftables)" in missing


def test_without_root_nothing_else_is_tried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert requirements.lacking("bird") == ["root"]


@pytest.mark.parametrize(
    ("reply", "status", "output"),
    [
        ("one\ntwo\n1\n", 1, "one\ntwo\n"),
        ("0\n", 0, ""),
        ("one\n", 1, "one\nthe lab has ended before its scenarios\n"),
    ],
)
def test_the_output_of_the_server_is_copied_and_its_last_line_is_the_status(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, reply: str, status: int, output: str
) -> None:
    monkeypatch.setattr(command_server, "HOME", tmp_path)
    received: list[bytes] = []
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(command_server.socket_path()))
        listener.listen(1)

        def serve() -> None:
            caller, _ = listener.accept()
            with caller:
                received.append(caller.recv(100))
                caller.sendall(reply.encode())

        thread = threading.Thread(target=serve)
        thread.start()
        out = io.StringIO()
        assert command_server.send_command("run", out) == status
        thread.join()
    assert out.getvalue() == output
    assert received == [b"run\n"]
    assert not command_server.is_up()

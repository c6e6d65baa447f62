"""`keepalive-ctl lab accept` with nftables. tests/kernel runs it with IPVS."""

import subprocess
import sys
from pathlib import Path

from keepalive_py.lab import acceptance
from keepalive_py.lab.acceptance_node import Node

CTL = Path(sys.executable).with_name("keepalive-ctl")


def test_the_nftables_dataplane_is_accepted():
    done = subprocess.run(
        [CTL, "lab", "accept", "--dataplane=nftables", "--services=20"],
        capture_output=True,
        text=True,
        timeout=600,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    left_out = [line[10:26].strip() for line in done.stdout.splitlines() if line.startswith("left out")]
    assert left_out == ["client address", "DPVS restarts", "takeover"]
    assert done.stdout.count("\npassed ") == 11


def test_it_leaves_a_node_with_services_alone(monkeypatch):
    monkeypatch.setattr(Node, "table", lambda _: {"a service": None})
    said = []
    assert not acceptance.run(acceptance.Subject(dataplane="nftables"), said.append)
    assert said[1:] == [
        "FAILED    start           the table is not empty: run this on a node without services"
    ]

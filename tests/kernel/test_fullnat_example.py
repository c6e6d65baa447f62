"""examples/fullnat as it stands there: demo.py has its network."""

from __future__ import annotations

import runpy
import socket
from pathlib import Path

import pytest
from lab import table
from lab.needs import lacking, without_nat_by_nftables
from lab.site import doctor
from lab.visitors import visiting

from keepalive_py.client_address.ebpf.reader import loaded_program
from keepalive_py.lab.waiting import equal

LACKING = lacking("nft", "ip", "ipvsadm", "nginx") or without_nat_by_nftables()
pytestmark = pytest.mark.skipif(bool(LACKING), reason=LACKING)

DEMO = Path(__file__).parents[2] / "examples/fullnat/demo.py"
LOCAL = {f"10.200.0.{number}" for number in range(1, 5)}


def test_the_example_works(capsys: pytest.CaptureFixture[str]) -> None:
    demo = runpy.run_path(str(DEMO))
    with demo["running_example"]() as example:

        def weights() -> dict[str, list[str]]:
            held = table.read(example.node)
            return {service: sorted(entry.destinations.values()) for service, entry in held.items()}

        wanted = {
            "TCP 192.0.2.10:80": ["-m -w 1", "-m -w 2"],
            "TCP [2001:db8:10::10]:80": ["-m -w 1", "-m -w 1"],
            "UDP 192.0.2.10:5000": ["-m -w 1", "-m -w 1"],
        }
        equal(weights, wanted, within=30, what=lambda: f"the table\n{example.daemon.tail()}")
        assert loaded_program("toa") is None, "the demo changed the control groups of its host"
        demo["show"](example)  # fails if nginx logs another address than the client's
        log = capsys.readouterr().out.split("access logs")[1]
        assert (log.count(" 172.16.0.7 "), log.count(" 2001:db8:c::7 ")) == (3, 3)

        def visit():
            with example.client.call(socket.socket) as client:
                client.settimeout(20)
                client.connect(("192.0.2.10", 80))
                client.sendall(b"GET / HTTP/1.0\r\n\r\n")
                return bool(client.recv(100))

        with visiting(visit):
            result = doctor(example.node, "--control", str(example.daemon.control), "--wait", "5")
        assert (result["state"], example.daemon.status()["problems"]) == ("ok", []), result["summary"]

        with example.client.call(socket.socket, socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.settimeout(20)
            client.sendto(b"?", ("192.0.2.10", 5000))
            assert client.recv(100).decode() in LOCAL

        assert example.daemon.stop() == 0
        assert example.node.output(["nft", "list", "ruleset"]) == ""
        assert "10.200.0." not in example.node.output(["ip", "addr"])

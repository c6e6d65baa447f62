"""D-Bus on a bus of its own, with the policy of our package."""

import contextlib
import json
import re
import socket
import subprocess
from pathlib import Path

import pytest
from lab.box import OURS
from lab.workbench import Workbench

from keepalive_py.lab.waiting import eventually

POLICY = Path(__file__).parents[2] / "packaging/files/usr/share/dbus-1/system.d/keepalive-py.conf"
NAME, ROOT = "org.keepalived.Vrrp1", "/org/keepalived/Vrrp1"
A, F = "Instance/eth0_1/51/IPv4", "Instance/eth0_1/52/IPv4"
BUS = f"""<busconfig><listen>unix:path=HOME/bus</listen><auth>EXTERNAL</auth>
<policy context="default"><allow send_destination="org.freedesktop.DBus"/><allow send_type="signal"/>
<allow send_type="method_return"/><allow send_type="error"/><allow receive_sender="*"/></policy>
<include>{POLICY}</include></busconfig>"""
CONFIG = """global_defs {;enable_dbus;vrrp_version 3;vrrp_garp_master_repeat 1;vrrp_garp_master_delay 0;}
track_file broken {;file HOME/broken;init_file 1;weight 0;}
vrrp_instance A {;interface eth0.1;virtual_router_id 51;advert_int 0.2;virtual_ipaddress {;192.0.2.10;};}
"""
FAULTY = "vrrp_instance F {;interface eth0.1;virtual_router_id 52;track_file {;broken;}\n"
FAULTY += "virtual_ipaddress {;192.0.2.20;};}\n"


class Node(Workbench):
    def __init__(self, home, stack):
        self.address = f"unix:path={home}/bus"
        super().__init__(home, stack, "eth0.1", DBUS_SYSTEM_BUS_ADDRESS=self.address)
        (home / "bus.conf").write_text(BUS.replace("HOME", str(home)))
        self.write(CONFIG + FAULTY)
        self.start_bus()
        self.daemon = self.spawn("log", OURS, "-nlGP", *self.files, "--control", f"{home}/ctl")

    def start_bus(self):
        words = ("--nofork", "--print-address", f"--config-file={self.home}/bus.conf")
        self.bus = self.spawn("bus.log", "dbus-daemon", *words)
        eventually(lambda: "guid" in self.log("bus.log"), within=60, what=lambda: self.log("bus.log"))
        self.spawn("signals", "busctl", f"--address={self.address}", "--json=short", "monitor")
        eventually(lambda: "Monitoring" in self.log("signals"), within=60, what=lambda: self.log("signals"))

    def ask(self, verb, path, member):
        words = [verb, NAME, f"{ROOT}/{path}", f"{NAME}.{path.partition('/')[0]}", member]
        done = subprocess.run(
            ["busctl", f"--address={self.address}", *words], capture_output=True, text=True, check=False
        )
        return (done.stdout + done.stderr).strip()

    def signals(self, path):
        messages = map(json.loads, re.findall(r"^(\{.*\})\n", self.log("signals"), re.MULTILINE))
        return [
            (each["member"], *each.get("payload", {}).get("data", ()))
            for each in messages
            if each["type"] == "signal" and each["path"] == f"{ROOT}/{path}" and NAME in each["interface"]
        ]

    def problems(self):
        return [each["kind"] for each in self.control("status")["problems"] if "dbus" in each["kind"]]

    def wait(self, holds):
        eventually(holds, within=60, what=self.log)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        node = Node(tmp_path_factory.mktemp("dbus"), stack)
        node.wait(lambda: node.ask("get-property", A, "State") == '(us) 2 "Master"')
        yield node


def test_instances_have_their_properties_and_signals(node):
    node.wait(lambda: ("VrrpStatusChange", 2) in node.signals(A))
    node.wait(lambda: ("VrrpStatusChange", 3) in node.signals(F))

    assert node.ask("get-property", F, "Name") == 's "F"'
    assert node.ask("get-property", F, "State") == '(us) 3 "Fault"'
    assert node.signals("Vrrp") == [("VrrpStarted",)]


@pytest.mark.parametrize(
    ("method", "file"), [("PrintData", "data"), ("PrintStats", "stats"), ("PrintStatsClear", "stats")]
)
def test_methods_write_the_dumps(node, method, file):
    path = node.home / f"keepalived.{file}"
    path.unlink(missing_ok=True)

    assert node.ask("call", "Vrrp", method) == ""

    node.wait(lambda: path.exists() and "VRRP Instance" in path.read_text())


def test_only_a_master_sends_gratuitous_arp(node):
    with node.host.call(socket.socket, socket.AF_PACKET, socket.SOCK_DGRAM) as capture:
        capture.bind(("far0", 0x0806))
        capture.settimeout(60)

        assert [node.ask("call", path, "SendGarp") for path in (F, A)] == ["", ""]

        assert socket.inet_ntoa(capture.recv(100)[14:18]) == "192.0.2.10"


def test_a_reload_removes_an_instance(node):
    node.write(CONFIG)

    node.ask("call", "Vrrp", "ReloadConfig")

    node.wait(lambda: ("VrrpReloaded",) in node.signals("Vrrp"))
    assert node.ask("get-property", F, "Name").startswith("Failed")
    assert node.ask("get-property", A, "State") == '(us) 2 "Master"'


def test_a_restart_of_the_bus_is_a_problem_that_ends_by_itself(node):
    node.bus.terminate()
    node.bus.wait(60)
    node.wait(lambda: node.problems() == ["dbus_unavailable"])

    node.start_bus()

    node.wait(lambda: node.ask("get-property", A, "State") == '(us) 2 "Master"')
    assert node.problems() == []


def test_the_signals_of_a_stop_arrive(node):
    node.daemon.terminate()

    assert node.daemon.wait(60) == 0
    node.wait(lambda: ("VrrpStopped",) in node.signals("Vrrp"))
    assert node.signals(A)[-1] == ("VrrpStatusChange", 98)
    assert "internal error" not in node.log().lower()

"""Each release is replaced by this checkout under traffic: the last one in place, and all by a restart."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import time

import pytest
from lab import table
from lab.servers import Server
from lab.topology import VIP, Topology
from releases import HERE, LAST_RELEASE, RELEASES, recorded_names
from releases.installation import Installation
from test_traffic import virtual_server

from keepalive_py import __version__
from keepalive_py.client.blocking import Client as Control
from keepalive_py.lab.daemons import KeepalivePy
from keepalive_py.lab.traffic import Client, Stream
from keepalive_py.lab.waiting import equal, eventually
from keepalive_py.system import upgrade

LONG = 240.0  # s; programs start slowly in a user-mode kernel
LATE = 5.0  # s after which a timer has failed
OTHER_VIP = "10.99.0.2"
MORE = """\
virtual_server {vip} 7 {{
    lb_algo wrr
    lb_kind NAT
    protocol TCP
    real_server 10.2.0.11 7 {{
        weight {weight}
    }}
}}
bgp_announcer {{
    prefix 10.99.0.0/24
    state_directory {directory}/announcer
    {announce_after} 0
}}
"""
WORDS = {"85abbdf": ("--roll-back", "rise")}

pytestmark = pytest.mark.real_clock  # it counts the requests that come during an upgrade


class AnyRelease(Control):
    """A client that adds the present names of the times to the replies of the first release."""

    def request(self, *arguments):
        def rename(fields):
            times = {"created_at": "since", "applied_at": "since", "expires_at": "until"}
            return {name: fields[old] for name, old in times.items() if old in fields} | fields

        return json.loads(json.dumps(super().request(*arguments)), object_hook=rename)


class Node:
    """A release with three real servers, of which the third is down."""

    def __init__(self, topology, directory, release):
        self.topology, self.directory = topology, directory
        topology.node.ip(f"addr del {VIP[4]}/32 dev lo")  # the announcer owns it
        topology.servers[4][2].be("refuse")
        Server(topology.hosts[0], "0.0.0.0", 7).be("serve")
        self.installation = Installation(directory / "venv", release)
        rollback, self.announce_after = WORDS.get(release, ("--rollback", "announce_after"))
        options = ("-GI", "--strict", "--last-good", rollback, "--state-directory", f"{directory}/state")
        self.daemon = KeepalivePy(topology.node, directory, options=options)
        self.daemon.program = str(self.installation.bin / "keepalive-py")
        self.control = AnyRelease(str(self.daemon.control), LONG)

    def configure(self, weight):
        servers = [self.topology.address(number) for number in (1, 2, 3)]
        text = virtual_server(VIP[4], servers) + virtual_server(OTHER_VIP, servers[:1])
        text = text.replace("connect_timeout 1", "connect_timeout 20")
        self.daemon.config.write_text(
            text
            + MORE.format(
                vip=VIP[4], weight=weight, directory=self.directory, announce_after=self.announce_after
            )
        )

    def wait_started(self, times):
        def is_started():
            assert self.daemon.exit_status() is None, self.daemon.tail()
            assert "Upgrade refused" not in self.daemon.log.read_text(), self.daemon.tail()
            return self.daemon.lines().count("Startup complete") == times and self.daemon.control.exists()

        eventually(is_started, within=LONG, what=self.daemon.tail)

    def override(self, action="drain", **fields):
        """Return when it ends."""
        reply = self.control.post("/v1/overrides", action=action, **fields)
        return min(each["expires_at"] for each in reply.get("overrides") or reply["addresses"])

    def lasting_state(self):
        reply = self.control.get("/v1/overrides")
        names = ("action", "server", "vip", "weight", "by", "created_at", "expires_at")
        overrides = (*reply["overrides"], *reply["addresses"])
        return (
            [[each.get(name) for name in names] for each in overrides if each["reason"] == "lasting"],
            [
                (each["number"], each["applied_at"], each["digest"])
                for each in self.control.get("/v1/config/history")
            ],
            self.control.get("/v1/config")["origin"],
        )

    def weights(self, port):
        destinations = table.read(self.topology.node)[f"TCP {VIP[4]}:{port}"].destinations
        return [int(text.split()[-1]) for _, text in sorted(destinations.items())]

    def announced(self):
        return self.topology.node.output(["ip", "-4", "-br", "address", "show", "kavip"]).split()[2:]


@pytest.fixture
def node(release, tmp_path):
    with contextlib.closing(Topology(servers=3)) as topology:
        node = Node(topology, tmp_path, release)
        yield node
        node.daemon.stop()


def in_place(daemon):
    daemon.send(upgrade.SIGNAL)


def by_restart(daemon):
    assert daemon.stop() == 0
    daemon.start()


@pytest.mark.release(but=["85abbdf-*", f"{LAST_RELEASE}-in_place"])  # CI has the first release and the last
@pytest.mark.parametrize(
    ("release", "replace"), [(LAST_RELEASE, in_place), *((release, by_restart) for release in RELEASES)]
)
def test_an_upgrade_keeps_state_timers_and_connections(node, replace):
    began = time.monotonic()
    node.configure(weight=5)
    node.daemon.start()
    node.wait_started(1)
    assert node.control.get("/v1/status")["version"] != __version__
    short = (time.monotonic() - began) * (3 if replace is in_place else 1) + 4  # usually outlasts the upgrade
    node.configure(weight=99)
    node.control.post("/v1/config/apply")
    assert node.weights(7) == [99]
    node.control.post("/v1/config/rollback", generation=1)
    node.override("weight", server="10.2.0.11:80", weight=3, reason="lasting")
    node.override("weight", server="10.2.0.13", weight=2, seconds=3600, reason="lasting")
    node.override(vip=OTHER_VIP, seconds=3600, reason="lasting")
    equal(
        lambda: (node.weights(80), node.announced()),
        ([3, 1], [f"{VIP[4]}/32"]),
        within=LONG,
        what="the start",
    )
    before = node.lasting_state()
    assert (len(before[0]), len(before[1]), before[2]) == (3, 3, "generation 1")

    streams = [Stream(node.topology.client, VIP[4], 7) for _ in range(10)]
    with Client(node.topology.client, VIP[4], 80, pause=0.2) as client:
        ends = {
            "override_expired": node.override(server="10.2.0.12", seconds=short),
            "vip_announced": node.override(node=True, seconds=short),
        }
        equal(lambda: (node.weights(80), node.announced()), ([3, 0], []), within=LONG, what="the drains")
        node.installation.upgrade()
        replace(node.daemon)
        node.wait_started(2)
        ready, meanwhile = time.time(), client.reply_count()
        equal(
            lambda: (node.weights(80), node.announced()),
            ([3, 1], [f"{VIP[4]}/32"]),
            within=short + LONG,
            what=node.daemon.tail,
        )
        client.wait_servers("rs1", "rs2")

    assert meanwhile > 0
    assert client.errors() == []
    assert all(stream.alive() for stream in streams)
    assert (node.lasting_state(), node.weights(7)) == (before, [5])
    assert "Health of 5 real servers restored, 1 are down" in node.daemon.lines()
    status = node.control.get("/v1/status")
    assert status["version"] == __version__
    assert "stored_data_unreadable" not in str(status["problems"])
    assert "internal error" not in node.daemon.log.read_text()
    for kind, end in ends.items():
        events = node.control.get("/v1/events", follow="false", kind=kind)["events"]
        assert events or end < ready, kind
        for event in events:
            assert end - 0.01 <= event["at"] < max(end, ready) + LATE, kind
            print(f"{kind}: due {end - ready:.1f} s after the upgrade, {event['at'] - end:.2f} s late")
    print(f"{client.reply_count()} requests answered, none failed")


@pytest.mark.release  # too long for CI
def test_no_name_of_the_features_with_a_kernel_is_lost(tmp_path):
    command = ["unshare", "-n", sys.executable, "-m", "releases.observed", tmp_path, "full"]
    output = subprocess.check_output(command, text=True, env={**os.environ, "PYTHONPATH": str(HERE.parent)})
    lost = recorded_names("names-with-kernel.txt") - set(output.splitlines())
    assert not lost, "\n".join(sorted(lost))
    files = list((tmp_path / "stored" / "state").rglob("*.json"))
    assert len(files) > 15
    assert [
        file.name
        for file in files
        if not file.read_text().lstrip("{\n ").startswith(('"format_version', '"version"'))
    ] == []

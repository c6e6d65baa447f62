"""The commands of docs/reference-system.md, on seven machines with a systemd and files of their own.

Two commands are replaced. `apt-get install` gives the files and services of the packages, which tests/image
really installs. `ssh` prints what the command prints on node1.
"""

from __future__ import annotations

import contextlib
import re
import shlex
import sys
import textwrap
from pathlib import Path

import pytest
from lab.systemd import PROGRAM_FILES, UNITS, Systemd

from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.waiting import eventually

ROOT = Path(__file__).parents[2]
GUIDE = (ROOT / "docs/reference-system.md").read_text()
CHECKS = dict(re.findall(r"(?m)^\| ([\w ]+) \| `(.+?)` \|", GUIDE))
CLIENT = "198.51.100.7"
LONG = 60.0  # s
REQUESTS = 20
APT_GET = """#!/bin/sh -e
for package in "$@"; do
    case $package in
    install | -y) ;;
    nginx) systemctl start nginx ;;
    bird2) systemctl start bird ;;
    ./keepalive-py_*.deb)
        cp -r {root}/packaging/files/etc /
        getent group keepalive-py || groupadd --system keepalive-py ;;
    *) exit 100 ;;
    esac
done
"""


def commands(section, number=1):
    """Return the commands of a section, for the machine with this number."""
    (text,) = (each for each in GUIDE.split("\n## ") if re.match(rf"\d\. {section}\n", each))
    script = textwrap.dedent("".join(re.findall(r"(?m)^    .*\n", text)))
    return re.sub(r"\A(\w)=1 ", rf"\1={number} ", script)


class Machine(Systemd):
    def __init__(self, name, directory):
        (directory / name).mkdir()
        super().__init__(Namespace(name), directory / name, Path("/sys/fs/cgroup/reference", name))
        self.write("/usr/local/bin/apt-get", APT_GET.format(root=shlex.quote(str(ROOT))), 0o755)
        for program in ("keepalive-py", "keepalive-ctl"):
            self.path(f"/usr/local/bin/{program}").unlink(missing_ok=True)
            self.path(f"/usr/local/bin/{program}").symlink_to(Path(sys.executable).with_name(program))
        for unit in ("bird.service", "nginx.service"):
            self.write(f"{UNITS}/{unit}", Path("/lib/systemd/system", unit).read_text())
        for unit in (ROOT / "examples/systemd").iterdir():  # the programs may be in a home directory
            text = unit.read_text().replace("ProtectHome=yes", "ProtectHome=read-only")
            readable = f"[Service]\nBindReadOnlyPaths={' '.join(PROGRAM_FILES)}\n"
            self.write(f"{UNITS}/{unit.name}", text.replace("[Service]\n", readable))
        self.shell(f"hostname {name}")

    def shell(self, script):
        return self.run("env", "-i", "PATH=/usr/local/bin:/usr/sbin:/usr/bin", "bash", "-ec", script)

    def close(self):
        super().close()
        self.namespace.close()


def wire(machines, bridge):
    """Plug in the cables of the drawing. The links are down, as on a new machine."""
    cables = [("switch1", "eth3", "switch2", "eth3")]
    for s in (1, 2):
        cables.append(("client", f"eth{s}", f"switch{s}", "eth0"))
        cables += [(f"switch{s}", f"eth{n}", f"node{n}", f"eth{s}") for n in (1, 2)]
    for one, its_port, other, other_port in cables:
        link(machines[one].namespace, its_port, machines[other].namespace, other_port)
        machines[one].namespace.ip(f"link set {its_port} down")
        machines[other].namespace.ip(f"link set {other_port} down")
    bridge.ip("link add bridge up type bridge forward_delay 0")
    for name, port in (("node1", "eth3"), ("node2", "eth3"), ("server1", "eth0"), ("server2", "eth0")):
        link(bridge, name, machines[name].namespace, port)
        bridge.ip(f"link set {name} master bridge")
        machines[name].namespace.ip(f"link set {port} down")


@pytest.fixture
def machines(tmp_path):
    names = ("client", *(f"{kind}{number}" for kind in ("switch", "node", "server") for number in (1, 2)))
    with contextlib.ExitStack() as stack:
        made = {name: stack.enter_context(contextlib.closing(Machine(name, tmp_path))) for name in names}
        wire(made, stack.enter_context(contextlib.closing(Namespace("bridge"))))
        yield made


def build(machines):
    for section, kind in (("Real servers", "server"), ("Nodes", "node")):
        for number in (1, 2):
            machines[f"{kind}{number}"].shell(commands(section, number))
    for number in (1, 2):
        switch, script = machines[f"switch{number}"], commands("Switches", number)
        (remote,) = re.findall(r"(?m)^ssh 10\.\$S\.1\.2 (.*) \\$", script)
        switch.write("/run/answer", machines["node1"].shell(f"S={number}; {remote}"))
        switch.write("/usr/local/bin/ssh", "#!/bin/sh\ncat /run/answer\n", 0o755)
        switch.shell(script)
    machines["client"].shell(commands("Client"))


def wait_next_hops(switch, *expected):
    def next_hops():
        return set(re.findall(r"via (\S+)", switch.shell(CHECKS["switch1"])))

    eventually(
        lambda: next_hops() == set(expected),
        within=LONG,
        what=lambda: f"{expected}: {next_hops()}",
        every=0.5,
    )


def request(machines):
    return machines["client"].shell(f"for i in $(seq {REQUESTS}); do {CHECKS['client']} -m 20; done").split()


def test_the_guide_builds_a_cluster_that_survives_a_drain_and_lost_uplinks(machines):
    build(machines)
    node1, switch1, switch2 = machines["node1"], machines["switch1"], machines["switch2"]
    wait_next_hops(switch1, "10.1.1.2", "10.1.2.2")
    wait_next_hops(switch2, "10.2.1.2", "10.2.2.2")

    assert set(request(machines)) == {"server1", "server2"}
    assert machines["server1"].shell(CHECKS["server1"]).startswith(f"{CLIENT} ")
    log = "".join(
        machines[name].path("/var/log/nginx/access.log").read_text() for name in ("server1", "server2")
    )
    assert [line.split()[0] for line in log.splitlines()] == [CLIENT] * REQUESTS
    doctor = CHECKS["the node that has served it"]
    verdicts = [machines[name].shell(f"{doctor} || [ $? = 3 ]") for name in ("node1", "node2")]
    assert any(verdict.startswith("OK: no problem") for verdict in verdicts), verdicts

    switch1.shell("ip link set eth1 down")
    wait_next_hops(switch1, "10.1.2.2")
    assert len(request(machines)) == REQUESTS

    switch1.shell("ip link set eth2 down")
    wait_next_hops(switch1, "10.0.0.2")
    assert len(request(machines)) == REQUESTS

    node1.shell("keepalive-ctl drain --node")
    wait_next_hops(switch2, "10.2.2.2")
    assert len(request(machines)) == REQUESTS

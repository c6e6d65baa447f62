"""What a switch and its clients get after each kind of end of two daemons, under real systemd.

One node has BIRD, and the other FRR. Both always end in the same way, so a withdrawal would fail the clients.
"""

import contextlib
import re
import select
import socket
import sys
import tempfile
import time
from pathlib import Path

import pytest
from lab.debian import LONG, Machine
from lab.systemd import UNITS

from keepalive_py.announcer.grace import CRASH_TIME, RESTART_TIME
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.routing import BirdProcess
from keepalive_py.lab.waiting import equal

VIP, CLIENT = "192.0.2.10", "198.51.100.1"
USUAL, LOWERED, WITHDRAWN = "65101", "65101 65101 65101", None
CONFIG = """
bgp_announcer {{
    prefix 192.0.2.0/24\n routing_daemon {kind}\n local_as 65101\n origin igp\n on_stop {on_stop}
    peer tor {{\n address 10.1.{n}.1\n local 10.1.{n}.2\n remote_as 65000\n bfd off\n }}
}}
virtual_server 192.0.2.10 7 {{
    lvs_sched rr\n lvs_method NAT\n protocol UDP\n real_server 10.2.0.2 7 {{\n }}
}}
"""
SWITCH = "router id 10.1.1.1;\nprotocol device { }\nprotocol kernel { ipv4 { export all; }; merge paths; }\n"
SESSION = """protocol bgp node{n} {{
    local 10.1.{n}.1 as 65000; neighbor 10.1.{n}.2 as 65101; direct;
    connect delay time 1; connect retry time 1; error wait time 1, 2;
    ipv4 {{ import all; export none; }};
}}
"""
# Both programs need a Python in a home directory that only its owner may enter.
PYTHON = "/home/ann/python"
PROGRAM = f"""#!/bin/sh
if [ -e /run/broken ] && [ "${{0##*/}}" = keepalive-py ]; then sleep 1.5; kill -KILL $$; fi
exec {PYTHON} {Path(sys.executable).parent}/"${{0##*/}}" "$@"
"""
CRASH = "systemctl kill --kill-who=main --signal=KILL keepalive-py"
LOOP = f"touch /run/broken; {CRASH}"
START = "rm -f /run/broken; systemctl reset-failed; systemctl restart keepalive-py"
FORMER_UNIT = "[Unit]\nOnFailure=keepalive-py-withdraw.service\n[Service]\nExecStopPost=\nRestart=no\n"
FILL = "cat /dev/zero >/var/lib/keepalive_py/filler || true"


class Site:
    """Each node has a real server of its own. The client is on the switch, and sends single datagrams."""

    def __init__(self, stack, directory):
        self.network = stack.enter_context(contextlib.closing(Namespace("switch")))
        self.network.ip(f"addr add {CLIENT} dev lo", "link set lo up")
        self.nodes, self.servers = [], []
        for n, kind in ((1, "bird"), (2, "frr")):
            self._add_node(stack, directory, n, kind)
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="ends.", dir="/run")))
        self.switch = BirdProcess(self.network, home, SWITCH + SESSION.format(n=1) + SESSION.format(n=2))
        self.switch.start()
        stack.callback(self.switch.kill)

    def _add_node(self, stack, directory, n, kind):
        node = stack.enter_context(contextlib.closing(Machine(kind, directory)))
        node.number, node.kind = n, kind
        server = stack.enter_context(contextlib.closing(Namespace(f"server{n}")))
        link(node.namespace, "eth0", self.network, f"eth{n}")
        link(node.namespace, "eth1", server, "eth0")
        for name in ("kavip", "kadrain", "kahold"):
            link(node.namespace, name, node.namespace, f"{name}-end")
        self.network.ip(f"addr add 10.1.{n}.1/24 dev eth{n}")
        node.namespace.ip(f"addr add 10.1.{n}.2/24 dev eth0", "addr add 10.2.0.1/24 dev eth1")
        node.namespace.ip(f"route add default via 10.1.{n}.1")
        node.namespace.sysctl("net.ipv4.ip_forward", 1)
        server.ip("addr add 10.2.0.2/24 dev eth0", "route add default via 10.2.0.1")
        self.servers.append(stack.enter_context(server.call(socket.socket, type=socket.SOCK_DGRAM)))
        self.servers[-1].bind(("10.2.0.2", 7))

        node.write(PYTHON, f'#!/bin/sh\nexec {sys.executable} "$@"\n', 0o755)
        for name in ("keepalive-py", "keepalive-ctl"):
            node.path(f"/usr/local/bin/{name}").unlink()
            node.write(f"/usr/local/bin/{name}", PROGRAM, 0o755)
        node.write("/etc/default/keepalive-py", 'DAEMON_ARGS="--dont-release-ipvs --dataplane=nftables"\n')
        self.configure(node, "as_table")
        file = "/etc/bird/bird.conf" if kind == "bird" else "/etc/frr/frr.conf"
        node.shell(f"""
            chown -R nobody /home/ann; chmod 700 /home/ann
            mkdir /var/lib/keepalive_py; mount -t tmpfs -o size=2m,mode=700 state /var/lib/keepalive_py
            sed -i s/^bgpd=no/bgpd=yes/ /etc/frr/daemons
            keepalive-ctl render {kind} >{file}
            systemctl start {kind}
        """)
        self.nodes.append(node)

    def configure(self, node, on_stop):
        text = CONFIG.format(n=node.number, kind=node.kind, on_stop=on_stop)
        node.write("/etc/keepalived/keepalived.conf", text)

    def run(self, script):
        for node in self.nodes:
            node.shell(script)

    def paths(self):
        """Return the AS path of each node's route in the switch's table."""
        tables = (self.switch.query(f"show route protocol node{node.number} all") for node in self.nodes)
        return [next(iter(re.findall(r"(?i)bgp[._](?:as_)?path: (.*)", text)), None) for text in tables]

    def serve_a_client(self):
        with self.network.call(socket.socket, type=socket.SOCK_DGRAM) as client:
            client.bind((CLIENT, 0))
            client.settimeout(LONG)
            client.sendto(b"hello", (VIP, 7))
            [server], _, _ = select.select(self.servers, [], [], LONG)
            server.sendto(*server.recvfrom(100))
            assert client.recv(100) == b"hello"

    def start(self):
        self.run(START)
        equal(self.paths, [USUAL, USUAL], within=LONG, what="the routes")
        equal(self.are_waiting, [False, False], within=LONG, what="the end of the waits")

    def are_waiting(self):
        state = "systemctl show --value --property=ActiveState --property=Job keepalive-py-withdraw"
        return [node.shell(state).split() != ["inactive"] for node in self.nodes]

    def expect(self, script, paths, after=0.0):
        """Run the script on both nodes. Their routes must stay for `after` seconds, and then be `paths`."""
        began = time.monotonic()
        self.run(script)
        while (found := self.paths()) != paths or (paths == [USUAL, USUAL] and any(self.are_waiting())):
            elapsed = time.monotonic() - began
            assert found == [USUAL, USUAL] or (paths != [USUAL, USUAL] and elapsed >= after), script
            assert elapsed < after + 15, (script, found, self.nodes[0].log.read_text()[-2000:])
            if WITHDRAWN not in paths:
                self.serve_a_client()
            time.sleep(0.1)
        assert time.monotonic() - began >= after, script
        if WITHDRAWN not in paths:
            self.serve_a_client()


@pytest.mark.release
def test_the_switch_has_the_right_routes_after_each_end(tmp_path):
    with contextlib.ExitStack() as stack:
        site = Site(stack, tmp_path)
        site.start()
        site.expect("systemctl restart keepalive-py", [USUAL, USUAL])
        site.expect(CRASH, [USUAL, USUAL])
        site.expect("systemctl stop keepalive-py", [LOWERED, LOWERED], after=RESTART_TIME)
        site.start()
        site.expect(LOOP, [LOWERED, LOWERED], after=CRASH_TIME)
        site.start()
        site.expect(f"{CRASH}; sleep 0.3; systemctl stop keepalive-py", [LOWERED, LOWERED], after=CRASH_TIME)

        site.start()
        site.expect(f"{FILL}; systemctl stop keepalive-py", [LOWERED, LOWERED])
        site.start()
        for node in site.nodes:  # the status file is still that from before the stop
            assert f"VIP {VIP} is already draining" in node.shell("keepalive-ctl announcer status --json")
        site.expect(LOOP, [LOWERED, LOWERED], after=CRASH_TIME)
        site.run("rm /var/lib/keepalive_py/filler")

        site.configure(site.nodes[0], "keep")
        site.configure(site.nodes[1], "withdraw")
        site.start()
        site.expect(LOOP, [LOWERED, WITHDRAWN], after=CRASH_TIME)
        site.configure(site.nodes[1], "keep")
        site.start()
        site.expect("systemctl stop keepalive-py", [USUAL, USUAL])

        # The unit of 0.11.0 starts the second one only when systemd has given up.
        for node in site.nodes:
            site.configure(node, "as_table")
            node.write(f"{UNITS}/keepalive-py.service.d/former.conf", FORMER_UNIT)
        site.run("systemctl daemon-reload")
        site.start()
        site.expect("systemctl stop keepalive-py", [LOWERED, LOWERED], after=RESTART_TIME)
        site.start()
        site.expect(CRASH, [LOWERED, LOWERED], after=CRASH_TIME)

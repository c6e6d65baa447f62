"""No part fails in silence: each child is killed, stopped and starved, and each lasting connection is cut.

The node has all parts at once. A second daemon is its VRRP backup, BFD neighbour and replication member, and
tells whether those work. etcd, snmpd and BIRD are the real programs.
"""

import asyncio
import contextlib
import json
import os
import resource
import signal
import subprocess
import time

import pytest
from lab.chain import PORT, SERVERS, Chain, service
from lab.etcd import Etcd
from test_failing_children import PARTS, pid_of

from keepalive_py.lab.cluster import create_certificate
from keepalive_py.lab.daemons import KeepalivePy
from keepalive_py.lab.waiting import LabError, eventually
from keepalive_py.library.control import Control

pytestmark = [pytest.mark.release, pytest.mark.skipif(os.geteuid() != 0, reason="lacking: root")]

TELLS_WITHIN = 15.0  # s
RECOVERS_WITHIN = 60.0  # s
NODE, PEER = "10.2.0.2", "10.2.0.1"
REPLICATION_PORT, AGENTX_PORT, API_PORT = 4784, 705, 9650
CHILD_PROBLEMS = ("process_failing", "vrrp_process_replaced", "vrrp_process_silent")
TOKEN = "the-token-of-the-reader"
PAIR = """
bfd_instance b {{;neighbor_ip {other};min_rx 300;min_tx 300;}}
vrrp_instance a {{;interface {interface};virtual_router_id 1;priority {priority}
virtual_ipaddress {{;10.2.0.9;}};track_bfd {{;b weight 1;}};}}
session_replication {{;member 10.2.0.1;member 10.2.0.2;certificate {certificate};key {key};start_timeout 1;}}
"""
OTHERS = """
global_defs {{;router_id node;enable_snmp_checker;snmp_socket tcp:127.0.0.1:705;}}
cluster {{;name web;endpoint {etcd};}}
control {{;listen 127.0.0.1 9650;tokens {home}/tokens;}}
bgp_announcer {{;prefix 192.0.2.0/24;routing_daemon bird {home}/bird.ctl;uplink left {{;interface up;}}
state_directory {home}/announcer;}}
"""
CHECK = "PYTHON_CHECK {{\ncall {0}:check\nuser root\ndelay_loop 0.5\nretry 0\nconnect_timeout 5\n}}\n"
FUNCTION = f"""
import asyncio

async def check(target):
    _, writer = await asyncio.open_connection(str(target.address), {PORT})
    writer.close()
    return True
"""


class Site:
    def __init__(self, home, stack):
        self.home, self.stack = home, stack
        self.chain = stack.enter_context(contextlib.closing(Chain(home, "nftables")))
        self.node, self.daemon = self.chain.node, self.chain.daemon
        self.events = []
        self._start_programs()
        certificate, key = create_certificate(home)
        keys = {"certificate": certificate, "key": key}
        self._start_peer(PAIR.format(other=NODE, interface="down", priority=100, **keys))
        (home / "checks.py").write_text(FUNCTION)
        (home / "tokens").touch(0o600)
        (home / "tokens").write_text(f"reader read-only {TOKEN}\n")
        blocks = PAIR.format(other=PEER, interface="up", priority=200, **keys)
        blocks += OTHERS.format(etcd=self.etcd.urls[0], home=home)
        stack.callback(self.daemon.stop)  # while its counterparts still answer
        self.chain.run(blocks.replace(";", "\n"), service(4, 80, each=CHECK.format(home / "checks.py")))

    def restart(self):
        """Begin without problems: a replaced child stays one for ten minutes."""
        self.daemon.stop()
        self.daemon.log.write_text("")  # a starved child logs tracebacks, which `Chain` does not tolerate
        self.daemon.start_and_wait()

    def _spawn(self, *words):
        environment = os.environ | {"MIBS": "", "SNMP_PERSISTENT_DIR": str(self.home)}
        child = self.node.call(subprocess.Popen, words, env=environment, stdout=subprocess.DEVNULL)
        self.stack.callback(child.wait)
        self.stack.callback(child.kill)
        return child

    def _start_programs(self):
        home = self.home
        self.etcd = self.stack.enter_context(contextlib.closing(self.node.call(Etcd, home)))
        self.node.call(self.etcd.start)
        self.node.call(self.etcd.wait_ready)
        (home / "snmpd.cfg").write_text(
            f"master agentx\nagentXSocket tcp:127.0.0.1:{AGENTX_PORT}\nagentaddress udp:127.0.0.1:161\n"
            "rocommunity test 127.0.0.1\n"
        )
        self._spawn("snmpd", "-f", "-Lo", "-C", "-c", f"{home}/snmpd.cfg", "-I", "vacm_conf")
        (home / "bird.conf").write_text(f"router id {NODE};\nprotocol device {{ }}\n")
        self.bird = self._spawn("bird", "-f", "-c", f"{home}/bird.conf", "-s", f"{home}/bird.ctl")

    def _start_peer(self, config):
        (self.home / "peer").mkdir()
        options = ("-G", "--dataplane", "nftables", "--state-directory", f"{self.home}/peer/state")
        self.peer = KeepalivePy(self.chain.front, self.home / "peer", options=options)
        self.peer.config.write_text(config.replace(";", "\n"))
        self.stack.callback(self.peer.stop)
        self.peer.start_and_wait()

    async def follow_events(self):
        async for event in Control(f"http://127.0.0.1:{API_PORT}", token=TOKEN).events():
            self.events.append(event)

    def wait(self, condition, what, within=RECOVERS_WITHIN):
        began = time.monotonic()
        eventually(
            condition,
            within=within,
            every=0.2,
            what=lambda: f"{what}\n{self.chain.problems()}\n{self.daemon.tail()}",
        )
        print(f"{what}: {time.monotonic() - began:.1f} s")

    def problems(self, kinds, where=""):
        found = self.daemon.status()["problems"]
        return [each for each in found if each["kind"] in kinds and each["where"].startswith(where)]

    # Whether each part does its work, as seen from outside.

    def vrrp_works(self):
        return "10.2.0.9" in self.node.addresses("up") and "10.2.0.9" not in self.chain.front.addresses(
            "down"
        )

    def bfd_works(self):
        (instance,) = json.loads(self.peer._request("GET", "/v1/vrrp"))["instances"]
        return instance["effective_priority"] == 101

    def replication_works(self):
        members = (self.peer.status()["session_replication"] or {}).get("members", {})
        return (
            members.get(NODE, {}).get("is_connected")
            and self.daemon.status()["session_replication"]["can_stop"]
        )

    def python_checks_works(self):
        def becomes(alive):
            with contextlib.suppress(LabError):
                return eventually(
                    lambda: self.daemon.status()["servers"]["alive"] == alive, within=3, what=""
                )

        self.chain.stop_server("a")
        notices = becomes(2)
        self.chain.start_server("a")
        return notices and becomes(3)

    def etcd_works(self):
        key = f"/keepalive_py/web/overrides/{SERVERS['b'][4]}"
        self.node.call(self.etcd.control, "put", key, '{"action": "drain"}').check_returncode()
        self.wait(lambda: self.daemon.status()["overrides"], "a drain from etcd")
        self.node.call(self.etcd.control, "del", key).check_returncode()
        self.wait(lambda: not self.daemon.status()["overrides"], "its end")
        return True

    def snmp_works(self):
        words = ["snmpgetnext", "-m", "", "-v2c", "-ctest", "-On", "127.0.0.1", ".1.3.6.1.4.1.9586"]
        with contextlib.suppress(LabError):
            return self.node.output(words).startswith(".1.3.6.1.4.1.9586.100")

    @contextlib.contextmanager
    def cut(self, port):
        """Drop all packets of a port. Afterwards new connections pass, but the former ones stay cut."""
        listing = self.node.output(
            ["ss", "-Htnp", "state", "established", f"sport = {port} or dport = {port}"]
        )
        ends, of_etcd = set(), {str(port)}
        for line in listing.splitlines():
            local, remote = (word.rpartition(":")[2] for word in line.split()[2:4])
            ends |= {local, remote}
            if '"etcd"' in line:  # its gateway is a client of its own port
                of_etcd.add(local)
        assert ends - of_etcd, f"port {port} has no connection"
        for table, ports in (("path", port), (f"former{port}", ", ".join(ends - of_etcd))):
            rules = f"tcp sport {{ {ports} }} drop; tcp dport {{ {ports} }} drop;"
            chain = f"chain cut {{ type filter hook prerouting priority 0; {rules} }}"
            self.node.output(["nft", "-f", "-"], stdin=f"table ip {table} {{ {chain}; }}\n")
        yield
        self.node.output(["nft", "delete table ip path"])


def break_child(site, package):
    works = getattr(site, f"{package}_works")
    for number, word in ((signal.SIGSTOP, "hung"), (signal.SIGKILL, "end")):
        site.wait(works, f"{package} works")
        pid = pid_of(site.daemon, package)
        os.kill(pid, number)
        what = f"{package} after {number.name}"
        site.wait(
            lambda word=word: word in str(site.problems(CHILD_PROBLEMS, PARTS[package])), what, TELLS_WITHIN
        )
        site.wait(lambda pid=pid: pid_of(site.daemon, package) not in (None, pid), f"{what} is replaced")
    site.wait(works, f"{package} works")


def starve_child(site, package):
    """Refuse it all further memory and descriptors. It must go on working, or the status must tell."""
    works = getattr(site, f"{package}_works")
    site.wait(works, f"{package} works")
    pid = pid_of(site.daemon, package)
    before = site.chain.problems().keys()
    limits = {kind: resource.prlimit(pid, kind) for kind in (resource.RLIMIT_DATA, resource.RLIMIT_NOFILE)}
    for kind, (_, hard) in limits.items():
        resource.prlimit(pid, kind, (1, hard))
    time.sleep(TELLS_WITHIN)
    told = site.chain.problems().keys() - before
    print(f"{package} starved: {told}")
    assert told or works(), site.daemon.tail()
    with contextlib.suppress(ProcessLookupError):  # it was replaced
        for kind, limit in limits.items():
            resource.prlimit(pid, kind, limit)
    site.wait(works, f"{package} works after starving")


def cut_connections(site):
    site.stack.callback(asyncio.run_coroutine_threadsafe(site.follow_events(), site.node.loop).cancel)
    for port, kind, works in (
        (int(site.etcd.urls[0].rpartition(":")[2]), "etcd_unreachable", site.etcd_works),
        (REPLICATION_PORT, "replication_member_lost", site.replication_works),
        (AGENTX_PORT, "snmp_unavailable", site.snmp_works),
    ):
        site.wait(works, works.__name__)
        site.wait(lambda kind=kind: not site.problems([kind]), f"no {kind}")
        with site.cut(port):
            site.wait(lambda kind=kind: site.problems([kind]), kind, TELLS_WITHIN)
        site.wait(lambda kind=kind: not site.problems([kind]), f"the end of {kind}")
        site.wait(works, works.__name__)

    # BIRD has a Unix socket, which is silent while BIRD is stopped.
    assert not site.problems(["routing_daemon_silent"])
    site.bird.send_signal(signal.SIGSTOP)
    site.wait(lambda: site.problems(["routing_daemon_silent"]), "routing_daemon_silent", TELLS_WITHIN)
    site.bird.send_signal(signal.SIGCONT)
    site.wait(lambda: not site.problems(["routing_daemon_silent"]), "the end of routing_daemon_silent")

    # The library has no status. It opens its stream again, and misses no event.
    with site.cut(API_PORT):
        site.daemon.override("disable", SERVERS["c"][4], "")
    site.wait(lambda: "disabled" in str(site.events), "the library's stream", TELLS_WITHIN)


def test_each_failure_is_told_and_ends_by_itself(tmp_path):
    with contextlib.ExitStack() as stack:
        site = Site(tmp_path, stack)
        for package in PARTS:
            starve_child(site, package)
            site.restart()
            break_child(site, package)
            site.restart()
        cut_connections(site)
        assert set(site.chain.shares(4)) == {"a", "b"}

"""A master has the routes and rules of keepalived, in the same order, and removes them at a stop."""

from __future__ import annotations

import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest
from lab.daemons import Daemon, Keepalived, KeepalivePy
from lab.vrrp_scenarios import instance

from keepalive_py.lab.namespace import Namespace
from keepalive_py.lab.waiting import equal, eventually

pytestmark = pytest.mark.skipif(
    shutil.which(Keepalived.program) is None or os.geteuid() != 0, reason="lacking: keepalived, root"
)

VIA = "via 10.0.0.2 dev eth0"
LAST_RULE = "from 10.8.99.0/24"
OPTIONS = f"""
state MASTER
virtual_routes {{
    default via 10.0.0.3 dev eth0
    10.0.0.0/24 dev eth0 src 10.0.0.100
    10.9.1.0/24 {VIA} table default
    10.9.2.0/24 {VIA} table 6909 metric 7 tos 0x04
    10.9.3.0/24 {VIA} table no_such_name
    10.9.4.0/24 dev eth0 scope link
    10.9.5.0/24 via 10.0.0.2 or 10.0.0.3
    10.9.6.0/24 table 6909 nexthop via 10.7.0.1 dev eth0 onlink nexthop via 10.7.0.2 dev eth0 onlink weight 2
    10.9.7.0/24 via 10.7.0.1 dev eth0 onlink
    10.9.8.0/24 {VIA} mtu lock 1400 advmss 1300 ssthresh lock 107 cwnd 106 initcwnd 20 hoplimit 9
    10.9.9.0/24 {VIA} no_track protocol static
    10.9.10.0/24 {VIA} congctl reno quickack 1 features ecn
    blackhole 10.9.11.0/24
    unreachable 10.9.12.0/24
    src 10.0.0.100 to 10.9.13.0/24 {VIA}
    fd00:9::/64 via fe80::5 dev eth0 metric 9 pref high
    default via inet6 fe80::5 dev eth0
}}
virtual_rules {{
    from 10.8.1.0/24 table main
    from 10.8.2.0/24 table 6909
    from fd00:8::/64 table 7
    to 10.8.3.0/24 table default priority 10
    not from 10.8.4.0/24 fwmark 24/12 iif eth0 oif eth1 table 7 priority 11
    from 10.8.5.0/24 uidrange 100-199 ipproto tcp sport 80-90 table 7 priority 12
    from 10.8.6.0/24 goto 12 priority 9
    from 10.8.7.0/24 prohibit priority 13
    from 10.8.8.0/24 table main suppress_prefixlength 0 priority 14
    from 10.8.9.0/24 table no_such_name priority 15
    {LAST_RULE} table 7
}}
"""


def read_routing(node: Namespace) -> list[str]:
    commands = ("-4 route show table all", "-6 route show proto 18", "-4 rule", "-6 rule")
    return [line for command in commands for line in node.output(["ip", *command.split()]).splitlines()]


def run_master(program: type[Daemon], directory: Path) -> tuple[list[str], list[str], list[str]]:
    """Return routes and rules before the start, as master, and after the stop."""
    directory.mkdir()
    with closing(Namespace("node")) as node:
        node.ip("link add eth0 up type veth peer name eth1", "link set eth1 up")
        eventually(lambda: "state UP" in node.output(["ip", "link", "show", "eth0"]), within=60, what="eth0")
        node.ip("addr add 10.0.0.1/24 dev eth0", "route add default via 10.0.0.2")
        before = read_routing(node)
        daemon = program(node, directory, options=("-G",))
        daemon.config.write_text(instance(OPTIONS, notifies=False)(255))
        daemon.start()
        try:
            eventually(lambda: LAST_RULE in node.output(["ip", "rule"]), within=60, what=daemon.tail)
            as_master = read_routing(node)
            if program is KeepalivePy:  # it adds all again after such events, and none may double
                node.ip("link set eth1 mtu 1400", f"rule del {LAST_RULE}")
                equal(lambda: read_routing(node), as_master, within=60, what="routes and rules")
        finally:
            daemon.stop()
            print(daemon.tail())
        return before, as_master, read_routing(node)


def test_routes_and_rules_are_those_of_keepalived(tmp_path: Path) -> None:
    before, ours, after = run_master(KeepalivePy, tmp_path / "ours")
    assert ours == run_master(Keepalived, tmp_path / "theirs")[1]
    assert after == before

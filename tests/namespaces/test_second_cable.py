"""A sync group with an instance on a direct cable keeps one master when a path falls silent."""

import contextlib

import pytest
from lab.remedies import firewall, shell
from lab.setups import OTHER, Pair, Setup, instance
from lab.site import TIMEOUT

from keepalive_py.lab.namespace import link
from keepalive_py.lab.waiting import equal

CABLE = """vrrp_instance cable {{
interface eth1
virtual_router_id 52
priority {}
virtual_ipaddress {{
10.9.0.100/24
}}
}}
"""


@pytest.mark.parametrize("silent", ["eth0", "eth1"])
def test_the_backup_names_the_silent_interface(tmp_path, silent):
    def problems():
        rows = pair.backup.status()["problems"]
        return [(row["severity"], row["what"]) for row in rows if row["kind"].startswith("vrrp_")]

    with contextlib.closing(Pair(tmp_path, Setup(vrrp=OTHER))) as pair:
        link(pair.node, "eth1", pair.partner, "eth1")
        for number, daemon, priority in ((1, pair.daemon, 150), (2, pair.backup, 100)):
            daemon.namespace.ip(f"address add 10.9.0.{number}/24 dev eth1")
            on_lan = instance(priority, OTHER)
            group = f"vrrp_sync_group both {{\ngroup {{\n{on_lan.split()[1]}\ncable\n}}\n}}\n"
            daemon.config.write_text(group + on_lan + CABLE.format(priority))
            daemon.start_and_wait()
        pair.wait_master(pair.node)
        shell(pair.partner, firewall("input", f"iifname {silent} meta l4proto 112 drop"))
        equal(problems, [("warning", f"no advert arrives on {silent}")], within=TIMEOUT, what="the warning")
        assert pair.masters() == [pair.node]

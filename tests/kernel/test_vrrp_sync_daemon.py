"""The IPVS sync daemon follows the state of a VRRP instance."""

from __future__ import annotations

import contextlib
import re
from pathlib import Path

from lab.daemons import PreloadedKeepalivePy

from keepalive_py.lab.namespace import Namespace
from keepalive_py.lab.waiting import equal

CONFIG = """
global_defs {
    lvs_sync_daemon eth0 inst web
}
vrrp_instance web {
    interface eth0
    virtual_router_id 17
    virtual_ipaddress {
        10.0.0.100/24
    }
}
"""


def test_a_master_sends_its_connections_also_after_a_restart_that_keeps_the_addresses(tmp_path: Path) -> None:
    def wait_role(role: str) -> None:
        def read_roles() -> list[str]:
            return re.findall(r"(\w+) sync daemon", node.output(["ipvsadm", "-L", "--daemon"]))

        equal(read_roles, [role], within=60, what=daemon.tail)

    with contextlib.closing(Namespace("node")) as node:
        node.ip("link add eth0 up type veth peer name eth1", "link set eth1 up")
        node.ip("addr add 10.0.0.1/24 dev eth0")
        options = ("-G", "-V", f"--state-directory={tmp_path}/state")
        daemon = PreloadedKeepalivePy(node, tmp_path, options=options)
        daemon.config.write_text(CONFIG)
        try:
            daemon.start_and_wait()
            wait_role("master")
            daemon.stop()
            daemon.start_and_wait()
            wait_role("master")
            daemon.drain()
            wait_role("backup")
        finally:
            daemon.stop()

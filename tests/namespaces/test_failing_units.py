"""A crash keeps the addresses, and they go when no daemon comes. Versions of systemd differ in this, so
KEEPALIVE_ROOT can name the files of another Debian (tests/image/build-root)."""

import contextlib

import pytest
from lab.debian import LONG, ROOT, Machine
from lab.systemd import UNITS

from keepalive_py.lab.waiting import equal, eventually
from keepalive_py.sources.template import rendered

VIP = "192.0.2.10"
CONFIG = f"""
bgp_announcer {{\n prefix 192.0.2.0/24\n announce_after 0\n }}
virtual_server {VIP} 80 {{
    lvs_sched rr\n lvs_method NAT\n protocol TCP\n real_server 10.0.0.1 80 {{\n }}
}}
"""
VALUES = "config: /etc/keepalived/keepalived.conf\nmax_removals: 30\noptions: [--dataplane=nftables]\n"
TWO_STARTS = "[Unit]\nStartLimitIntervalSec=1h\nStartLimitBurst=2\n"
# What a takeover of 0.11.0 has written, if keepalived's unit had such a command.
TAKEN_OVER = "[Service]\nExecStopPost=\nExecStopPost=/bin/true\n"


@pytest.mark.release  # too long for CI
@pytest.mark.parametrize("unit", ["shipped", "rendered", "taken_over"])
def test_addresses_stay_through_a_crash_and_go_if_no_daemon_comes(unit, tmp_path):
    with contextlib.closing(Machine("node", tmp_path)) as node:

        def shown(name, field):
            return node.shell(f"systemctl show --value --property={field} {name}").strip()

        def is_announced():
            return VIP in node.shell("ip address show dev kavip")

        if unit == "rendered":
            (tmp_path / "values.yaml").write_text(VALUES)
            template = ROOT / "templates/keepalive-py.service.j2"
            node.install_unit(
                "keepalive-py.service", rendered(str(template), f"{tmp_path}/values.yaml", "").text
            )
        if unit == "taken_over":
            node.write(f"{UNITS}/keepalive-py.service.d/zz-takeover.conf", TAKEN_OVER)
        node.write(f"{UNITS}/keepalive-py.service.d/limit.conf", TWO_STARTS)
        node.write("/etc/default/keepalive-py", "DAEMON_ARGS=--dataplane=nftables\n")
        node.write("/etc/keepalived/keepalived.conf", CONFIG)
        node.namespace.sysctl("net.ipv4.ip_forward", 1)
        node.namespace.ip(*(f"link add {name} up type bridge" for name in ("kavip", "kadrain", "kahold")))
        node.shell("systemctl start keepalive-py")
        eventually(is_announced, within=LONG, what="the address")

        node.shell("systemctl kill --kill-who=main --signal=KILL keepalive-py")
        equal(lambda: shown("keepalive-py", "NRestarts"), "1", within=LONG, what="the restart")
        equal(lambda: shown("keepalive-py", "SubState"), "running", within=LONG, what="the restart")
        equal(lambda: shown("keepalive-py-withdraw", "ActiveState"), "inactive", within=LONG, what="the wait")
        assert "vip_not_announced" not in node.shell("keepalive-ctl announcer status --json")
        assert is_announced()
        assert node.main_process("keepalive-py")["Seccomp"] == "2"
        node.shell("systemctl reload keepalive-py")

        node.shell("systemctl kill --kill-who=main --signal=KILL keepalive-py")
        equal(is_announced, False, within=LONG, what="the withdrawal")


def test_only_a_node_that_has_announced_needs_the_program_after_a_stop(tmp_path):
    """The program may be removed or replaced at once. That must leave no failed unit."""
    with contextlib.closing(Machine("node", tmp_path)) as node:

        def calls():
            node.shell(": >/var/lib/keepalive_py/calls; systemctl start keepalive-py-withdraw")
            return node.shell("cat /var/lib/keepalive_py/calls").split()

        node.path("/usr/local/bin/keepalive-ctl").unlink(missing_ok=True)
        node.write("/usr/local/bin/keepalive-ctl", '#!/bin/sh\necho "$@" >/var/lib/keepalive_py/calls', 0o755)
        node.shell("mkdir -p /var/lib/keepalive_py; systemctl daemon-reload")
        assert calls() == []

        words = ["announcer", "withdraw", "--unless-restarted=keepalive-py.service"]
        for name in ("status.json", "announcer.json"):
            node.write(f"/var/lib/keepalive_py/{name}", "")
            assert calls() == words
            node.shell(f"rm /var/lib/keepalive_py/{name}")
        node.write("/etc/default/keepalive-py", "WITHDRAW_ARGS=--state-directory=/var/lib/other\n")
        assert calls() == [*words, "--state-directory=/var/lib/other"]

"""Trackers and notify commands of public guides, with the real programs. keepalived is the control."""

import contextlib

import pytest
from lab.box import OURS, THEIRS
from lab.debian import LONG, Machine
from lab.public_commands import USERS_AND_PROGRAMS, follow_application

from keepalive_py.lab.waiting import equal


@pytest.mark.release(but=["root-ours"])
@pytest.mark.parametrize(("user", "program"), USERS_AND_PROGRAMS)
def test_each_address_follows_its_application(user, program):
    follow_application(user, program)


@pytest.mark.release
@pytest.mark.parametrize("program", [OURS, THEIRS], ids=["ours", "keepalived"])
def test_systemctl_tracks_and_starts_a_unit(program, tmp_path):
    text = """
        global_defs {;script_user root;}
        vrrp_script app {;script "systemctl is-active --quiet app";}
        vrrp_instance A {
            interface eth0;virtual_router_id 1;virtual_ipaddress {;192.0.2.100;};track_script {;app;}
            notify_master "/usr/bin/systemctl start follower";notify_fault "/usr/bin/systemctl stop follower"
        }
    """
    with contextlib.closing(Machine("node", tmp_path)) as node:
        for name in ("app", "follower"):
            node.install_unit(f"{name}.service", "[Service]\nExecStart=/bin/sleep 600\n")
        node.install_unit("daemon.service", f"[Service]\nExecStart={program} -n -f /etc/node.conf\n")
        node.write("/etc/node.conf", text.replace(";", "\n"))
        node.shell("""
            ip link add eth0 up type veth peer name far0; ip link set far0 up
            ip address add 192.0.2.1/24 dev eth0; systemctl daemon-reload; systemctl start app daemon
        """)
        look = "ip -o address | grep -c 192.0.2.100 || true; systemctl is-active follower || true"
        equal(lambda: node.shell(look).split(), ["1", "active"], within=LONG, what="the start")
        node.shell("systemctl stop app")
        equal(lambda: node.shell(look).split(), ["0", "inactive"], within=LONG, what="the end")

"""What a switch gets from a node whose daemon was stopped, and has left its table."""

import contextlib
import time

import pytest
from lab.debian import LONG, ROOT, Machine
from test_announced_routes import PLAIN, TIMEOUT, lab  # noqa: F401
from test_failing_units import CONFIG, VIP

from keepalive_py.announcer.grace import RESTART_TIME
from keepalive_py.lab.daemons import KeepalivePy
from keepalive_py.lab.waiting import equal

USUAL, LOWERED = ("(65000,1)", "65101"), ("(65000,1) (65535,0)", "65101 65101 65101")


def started_daemon(lab, directory, lines):  # noqa: F811
    """Return a daemon that announces PLAIN, and a function that reads the switch's route to it."""

    def route():
        return lab.routes(0, "community", "path").get(PLAIN)

    lab.node.ip("link add kahold type bridge")
    lab.node.sysctl("net.ipv4.ip_forward", 1)
    daemon = KeepalivePy(lab.node, directory, options=("-I", "--dataplane=nftables"))
    daemon.config.write_text(CONFIG.replace("prefix", f"{lines}\nstate_directory {directory}\nprefix"))
    daemon.start_and_wait()
    return daemon, route


@pytest.mark.release(but=["bird"])
@pytest.mark.parametrize("lab", ["bird", "frr"], indirect=True)
def test_its_route_is_the_last_resort_until_the_next_start(lab, tmp_path):  # noqa: F811
    daemon, route = started_daemon(lab, tmp_path, f"routing_daemon {lab.kind} {lab.location}")
    try:
        equal(route, USUAL, within=TIMEOUT, what=daemon.tail)
        stopped_at = time.monotonic()
        daemon.stop()
        equal(route, LOWERED, within=RESTART_TIME + TIMEOUT, what=daemon.tail)
        assert time.monotonic() - stopped_at > RESTART_TIME
        daemon.start_and_wait()
        equal(route, USUAL, within=TIMEOUT, what=daemon.tail)
    finally:
        daemon.kill()


@pytest.mark.release
@pytest.mark.parametrize("lab", ["bird"], indirect=True)
@pytest.mark.parametrize(("lines", "expected"), [("", None), ("on_stop keep", USUAL)])
def test_a_route_that_cannot_be_lowered_is_withdrawn(lab, tmp_path, lines, expected):  # noqa: F811
    daemon, route = started_daemon(lab, tmp_path, lines)
    try:
        equal(route, USUAL, within=TIMEOUT, what=daemon.tail)
    finally:
        daemon.stop()
    time.sleep(RESTART_TIME + 3)
    equal(route, expected, within=TIMEOUT, what=daemon.tail)


@pytest.mark.release  # too long for CI
def test_under_systemd_a_restart_moves_nothing_and_a_stop_or_removal_lowers(tmp_path):
    rendered = "routing_daemon bird\nlocal_as 65101\npeer tor {\naddress 10.0.1.1\nremote_as 65000\n}\n"
    with contextlib.closing(Machine("node", tmp_path)) as node:

        def interfaces():
            return node.shell(f"ip -o address show to {VIP}").split()[1:2]

        def wait_for_withdrawal():
            state = "systemctl show --value --property=ActiveState --property=Job keepalive-py-withdraw"
            equal(lambda: node.shell(state).split(), ["inactive"], within=LONG, what=node.log.read_text)

        node.write("/etc/default/keepalive-py", 'DAEMON_ARGS="--dont-release-ipvs --dataplane=nftables"\n')
        node.write("/etc/keepalived/keepalived.conf", CONFIG.replace("prefix", f"{rendered}prefix"))
        node.namespace.sysctl("net.ipv4.ip_forward", 1)
        node.namespace.ip(*(f"link add {name} up type bridge" for name in ("kavip", "kadrain", "kahold")))
        node.shell("systemctl start keepalive-py")
        equal(interfaces, ["kavip"], within=LONG, what="the address")

        node.shell("systemctl restart keepalive-py")
        wait_for_withdrawal()
        assert "vip_adopted" in node.shell("keepalive-ctl announcer status --json")
        assert interfaces() == ["kavip"]

        node.shell("systemctl stop keepalive-py")
        wait_for_withdrawal()
        assert interfaces() == ["kadrain"]

        # The package's files are deleted as soon as this script has ended.
        node.shell("systemctl start keepalive-py")
        equal(interfaces, ["kavip"], within=LONG, what="the address")
        node.write("/run/prerm", (ROOT / "packaging/DEBIAN/prerm").read_text())
        node.shell("sh /run/prerm remove")
        assert interfaces() == ["kadrain"]

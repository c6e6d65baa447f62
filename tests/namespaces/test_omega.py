"""A stop of a daemon that keeps its table, when scripts move the address."""

import contextlib

import pytest
from lab.chain import CHECK, VIP, Chain, ask, service
from lab.daemons import KeepalivePy
from lab.debian import Machine

from keepalive_py.lab.waiting import eventually

DEFAULT = "--dont-release-ipvs"


@pytest.mark.parametrize(("more", "runs"), [((), True), (("-I",), False), ((DEFAULT,), False)])
def test_the_default_of_the_packages_runs_omega_and_keeps_the_table(tmp_path, monkeypatch, more, runs):
    monkeypatch.setenv("DAEMON_ARGS", " ".join((DEFAULT, *more)))
    with contextlib.closing(Chain(tmp_path, "nftables", make=KeepalivePy)) as chain:
        chain.use("nftables", DEFAULT, *more)
        chain.run(service(4, 80, "omega", f'quorum_down "/bin/touch {tmp_path}/down"', method="NAT"))
        assert ("omega_ignored" in chain.problems()) is not runs
        assert chain.daemon.stop() == 0
        assert (tmp_path / "down").exists() is runs
        assert ask(chain.connect(VIP[4]))


def test_systemd_runs_the_scripts_at_a_stop_and_at_a_restart_only_for_a_removed_service(tmp_path):
    def configure(*ports):
        scripts = 'quorum_up "/bin/touch /run/up.{0}"\nquorum_down "/bin/touch /run/down.{0}"'
        services = (service(4, port, "omega", scripts.format(port), method="NAT") for port in ports)
        node.write("/etc/keepalived/keepalived.conf", "".join(services))

    def down_after(command):
        node.shell(f"rm -f /run/down.*; systemctl {command} keepalive-py")
        return sorted(file.name for file in node.path("/run").glob("down.*"))

    with contextlib.closing(Machine("node", tmp_path)) as node:
        node.write("/etc/default/keepalive-py", f'DAEMON_ARGS="{DEFAULT} --dataplane=nftables"\n')
        configure(80, 81)
        node.shell("systemctl start keepalive-py")
        assert down_after("restart") == []
        assert down_after("try-restart") == []
        configure(80)
        assert down_after("restart") == ["down.81"]
        assert down_after("stop") == ["down.80"]

        # Without an answer from systemd, a restart is a stop like any other.
        node.write("/usr/local/sbin/systemctl", "#!/bin/sh\nexit 1\n", 0o755)
        node.shell("systemctl start keepalive-py")
        assert down_after("restart") == ["down.80"]


def test_a_restart_runs_quorum_down_if_the_next_daemon_would_not(tmp_path):
    """A service that starts without its quorum reports no loss, so its address would stay."""

    def down_after(to_port, down="down", **settings):
        scripts = ('quorum_up "/bin/touch /run/up"', f'quorum_down "/bin/touch /run/{down}"')
        check = "MISC_CHECK {\nmisc_path /bin/true\n}"
        text = service(4, 80, "alpha", "omega", "delay_loop 1", *scripts, **settings,
                       method="NAT", to_port=to_port, each=check)  # fmt: skip
        node.write("/etc/keepalived/keepalived.conf", text)
        node.shell("rm -f /run/up /run/down*; systemctl reset-failed; systemctl restart keepalive-py")
        eventually(node.path("/run/up").exists, within=20, what="quorum_up")
        return [file.name for file in node.path("/run").glob("down*")]

    with contextlib.closing(Machine("node", tmp_path)) as node:
        node.write("/etc/default/keepalive-py", f'DAEMON_ARGS="{DEFAULT} --dataplane=nftables"\n')
        down_after(8080, weights={"a": 1})
        assert down_after(8080, weights={"a": 2, "b": 1}) == []
        assert down_after(8081) == ["down"]
        assert down_after(8081, down="down.other") == ["down"]


def test_a_restart_undoes_what_omega_has_done(tmp_path, monkeypatch):
    """With one of three servers down, the weight keeps the quorum, but would not gain it."""
    monkeypatch.setenv("DAEMON_ARGS", DEFAULT)
    quorum, server = tmp_path / "quorum", tmp_path / "server"
    scripts = (f'quorum_up "/bin/touch {quorum}"', f'quorum_down "/bin/rm {quorum}"')
    each = f'notify_up "/bin/touch {server}"\nnotify_down "/bin/rm -f {server}"\n{CHECK}'
    text = service(4, 80, "alpha", "omega", "quorum 2", "hysteresis 1", *scripts, method="NAT", each=each)
    with contextlib.closing(Chain(tmp_path, "nftables", make=KeepalivePy)) as chain:
        chain.use("nftables", DEFAULT)
        chain.run(text)
        eventually(quorum.exists, within=20, what=chain.daemon.tail)
        chain.stop_server("c")
        eventually(lambda: "Removing service" in chain.daemon.tail(), within=20, what=chain.daemon.tail)
        assert chain.daemon.stop() == 0
        assert (quorum.exists(), server.exists()) == (False, False)
        chain.run(text)
        eventually(server.exists, within=20, what=chain.daemon.tail)
        eventually(quorum.exists, within=20, what=chain.daemon.tail)
        assert "Gained quorum 2-1=1 <= 2" in chain.daemon.tail()

"""What the README calls keepalived's, beside the real one: options, signals, pid files, log lines of VRRP."""

import re
import shutil
import subprocess
import sys

import pytest
from lab.daemons import Keepalived

from keepalive_py.cli.daemon import main

KEEPALIVED = shutil.which(Keepalived.program) or ""
CONFIG = """
vrrp_instance web {
    interface eth0
    virtual_router_id 17
    version 3
    advert_int 0.1
    virtual_ipaddress {
        192.0.2.10/24
    }
}
virtual_server 192.0.2.10 80 {
    protocol TCP
    lvs_sched rr
    lvs_method DR
    real_server 192.0.2.20 80 {
    }
}
"""
# In namespaces of its own, with an empty /run, so that the daemon can use its default files.
RUN = """
cd /; mount -t tmpfs run /run; mount -t tmpfs state /var/lib; cat >/run/k.conf
ip link add eth0 type veth peer name eth1; ip address add 192.0.2.1/24 dev eth0
ip link set eth0 up; ip link set eth1 up
await() { for _ in $(seq 600); do "$@" && return; sleep 0.1; done; cat /run/log; exit 1; }
await sh -c 'ip link show eth0 | grep -q "state UP"'
: >/run/log; "$@" -n -l -G -f /run/k.conf >>/run/log 2>&1 &
await grep -q "Entering MASTER" /run/log
await test -s /run/checkers.pid
ls /run/*.pid
ip link set eth1 down
await grep -q "Entering FAULT" /run/log
kill "$(cat /run/keepalived.pid)"; wait
grep -o "(web) Entering.*" /run/log
"""

pytestmark = pytest.mark.skipif(not KEEPALIVED, reason="lacking: keepalived (tests/install-debian-packages)")


def keepalived(option):
    done = subprocess.run([KEEPALIVED, option], capture_output=True, text=True, timeout=30, check=False)
    return done.stdout + done.stderr


def options_of(usage):
    return set(re.findall(r"(?m)^  (-\w, |    )(--[\w-]+)", usage))


def test_each_option_of_keepalived_exists(capsys):
    assert main(["--help"]) == 0
    theirs = options_of(keepalived("--help"))
    assert len(theirs) > 25
    assert theirs <= options_of(capsys.readouterr().out)


@pytest.mark.parametrize("name", ["STOP", "RELOAD", "DATA", "STATS", "STATS_CLEAR", "JSON"])
def test_a_signal_has_the_number_of_keepalived(name, capsys):
    assert main([f"--signum={name}"]) == 0
    assert capsys.readouterr().out == keepalived(f"--signum={name}")


def test_pid_files_and_log_lines_of_vrrp_states_are_those_of_keepalived():
    def run(*program):
        namespaces = ("unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child")
        command = [*namespaces, "bash", "-ec", RUN, "-", *program]
        done = subprocess.run(command, input=CONFIG, capture_output=True, text=True, timeout=200, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout.splitlines()

    theirs = run(KEEPALIVED)
    assert len(theirs) == 6
    assert run(sys.executable, "-m", "keepalive_py") == theirs

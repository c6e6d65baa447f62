"""How a takeover reads the command line of a daemon that has not rewritten it yet."""

import subprocess
import sys

import pytest

from keepalive_py.cli.takeover import programs
from keepalive_py.errors import KeepaliveError


@pytest.fixture
def start(monkeypatch):
    def start_process(*words):
        code = "import sys; print(flush=True); sys.stdin.read()"
        pipe = subprocess.PIPE
        started.append(subprocess.Popen([sys.executable, "-c", code, *words], stdin=pipe, stdout=pipe))
        started[-1].stdout.readline()
        monkeypatch.setattr(programs, "find_pids", lambda _: [started[-1].pid])

    started = []
    yield start_process
    for process in started:
        process.communicate()


def test_a_daemon_that_is_about_to_take_the_name_keepalived_is_found(start):
    start("/usr/sbin/keepalived", "--log-detail")
    assert programs.find_running(programs.KEEPALIVE_PY).words == ["--log-detail"]


def test_an_argument_is_not_taken_for_the_program(start):
    words = ["-f", "/etc/lb.conf", "--state-directory", "/var/lib/keepalive_py"]
    start("/usr/sbin/keepalived", *words)
    assert programs.find_running(programs.KEEPALIVE_PY).words == words


def test_the_new_parent_of_an_orphaned_child_is_no_daemon(start):
    start("--system")
    with pytest.raises(KeepaliveError, match="does not run"):
        programs.find_running(programs.KEEPALIVE_PY)

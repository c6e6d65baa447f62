"""Finding, pausing and ending a program. A shell and its children stand in for it."""

import os
import signal
import socket
import subprocess
import threading
from pathlib import Path

import pytest

from keepalive_py.cli.takeover import programs
from keepalive_py.cli.takeover.programs import KEEPALIVE_PY, KEEPALIVED_PROGRAM, Running, children, wait_until
from keepalive_py.errors import KeepaliveError

PATIENCE = 30.0  # s


def name_of(pid):
    return Path(f"/proc/{pid}/comm").read_text().strip()


def is_stopped(pid):
    return "State:\tT" in Path(f"/proc/{pid}/status").read_text()


@pytest.fixture
def running(tmp_path):
    """A main process with a child of the same program, and with a script that reads a FIFO."""
    os.mkfifo(tmp_path / "fifo")
    script = f"exec 3<&0; (read line <&3; true) & cat 0<>{tmp_path}/fifo & read line"
    variables = {"PATH": os.defpath, "NOTIFY_SOCKET": str(tmp_path / "notify"), "WATCHDOG_USEC": "30"}
    with subprocess.Popen(
        ["/usr/sbin/keepalived", "-c", script], executable="/bin/sh", stdin=subprocess.PIPE, env=variables,
        start_new_session=True,
    ) as process:  # fmt: skip
        wait_until(lambda: "cat" in map(name_of, children(process.pid)), "the children", PATIENCE)
        yield Running(KEEPALIVED_PROGRAM, process.pid, ["-p", "own.pid"], str(tmp_path), "")
        os.killpg(process.pid, signal.SIGKILL)


def script_of(running):
    return next(pid for pid in children(running.pid) if name_of(pid) == "cat")


@pytest.mark.slow
def test_a_pause_and_a_kill_leave_the_scripts_alone(running):
    own = running.processes()
    script = script_of(running)
    assert (own[0], len(own), script in own) == (running.pid, 2, False)
    running.stop()
    wait_until(lambda: all(map(is_stopped, own)), "the pause", PATIENCE)
    assert not is_stopped(script)
    running.kill()
    assert [programs.has_ended(pid) for pid in (*own, script)] == [True, True, False]
    running.kill()


@pytest.mark.slow
def test_a_pause_waits_until_the_signal_has_its_effect(running, monkeypatch):
    send = programs.send
    monkeypatch.setattr(programs, "send", lambda *arguments: threading.Timer(0.1, send, arguments).start())
    monkeypatch.setattr(programs, "PAUSE_TIMEOUT", PATIENCE)
    running.stop()
    assert all(map(is_stopped, running.processes()))


@pytest.mark.slow
def test_the_reader_of_a_fifo_is_found(running, tmp_path):
    assert running.readers_of({str(tmp_path / "fifo")}) == [script_of(running)]
    assert running.readers_of({str(tmp_path / "other")}) == []
    assert running.readers_of(()) == []


def test_only_its_own_pid_files_are_found(running, tmp_path, monkeypatch):
    monkeypatch.setattr(programs, "PID_FILES", (str(tmp_path / "run"),))
    (tmp_path / "run").mkdir()
    contents = {"own.pid": running.pid, "run/vrrp.pid": running.processes()[1], "run/other.pid": os.getpid()}
    for name, pid in contents.items():
        (tmp_path / name).write_text(f"{pid}\n")
    assert list(running.pid_files()) == [tmp_path / "own.pid", tmp_path / "run/vrrp.pid"]


def test_its_name_and_environment_are_read(running):
    assert running.started_as() == "/usr/sbin/keepalived"
    assert running.environment()["WATCHDOG_USEC"] == "30"
    assert Running(KEEPALIVED_PROGRAM, os.getpid(), [], "/", "").started_as() == "keepalived"


def test_the_watchdog_is_extended_and_restored(running, monkeypatch, tmp_path):
    sent = []
    monkeypatch.setattr(
        socket.socket, "sendmsg", lambda _, texts, _sender, _flags, to: sent.append((*texts, to))
    )
    running.set_watchdog(2)
    running.set_watchdog(None)
    address = str(tmp_path / "notify")
    assert sent == [
        (b"WATCHDOG_USEC=2000000\nWATCHDOG=1", address),
        (b"WATCHDOG_USEC=30\nWATCHDOG=1", address),
    ]


@pytest.mark.parametrize(
    ("pids", "message"), [([], "does not run"), ([0], "does not run"), ([4, 5], "runs 2 times")]
)
def test_the_program_must_run_exactly_once(monkeypatch, pids, message):
    monkeypatch.setattr(programs, "find_pids", lambda _: pids)
    with pytest.raises(KeepaliveError, match=f"keepalived {message}"):
        programs.find_running(KEEPALIVED_PROGRAM)


def test_a_running_program_is_described(running, monkeypatch):
    monkeypatch.setattr(programs, "find_pids", lambda _: [running.pid])
    monkeypatch.setattr(programs, "uses_systemd", lambda: False)
    described = programs.find_running(KEEPALIVED_PROGRAM)
    assert (described.pid, described.words[0], described.unit) == (running.pid, "-c", "")
    assert described.directory == os.getcwd()


@pytest.mark.parametrize(
    ("unit", "main_pid", "is_own"),
    [("keepalived.service", 1, True), ("lb.service", 7, True), ("cron.service", 1, False),
     ("rc-local.service", 7, False)],
)  # fmt: skip
def test_the_unit_that_has_only_started_it_is_not_its_own(commands, monkeypatch, unit, main_pid, is_own):
    monkeypatch.setattr(programs, "unit_of", lambda _: unit)
    commands.properties[unit, "MainPID"] = main_pid
    assert programs.own_unit_of(7) == (unit if is_own else "")


def test_options_that_the_other_program_lacks_are_left_out():
    words = ["-n", "-D", "-f", "a.conf", "--state-directory", "/state", "--log-file=/log"]
    assert KEEPALIVED_PROGRAM.arguments(words) == ["--log-detail", "--use-file=a.conf"]
    assert KEEPALIVE_PY.arguments(words)[2:] == ["--state-directory=/state", "--log-file=/log"]


@pytest.mark.parametrize("function", [programs.run, programs.output_of])
def test_a_failed_command_is_an_error_with_its_output(function):
    with pytest.raises(KeepaliveError, match="status 3\nit fails"):
        function("sh", "-c", "echo it fails >&2; exit 3")

"""Child processes: what they inherit, and programs that are waited for within a time limit."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from asyncio.subprocess import Process
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from keepalive_py.system.subprocesses import CommandResult, run, run_blocking, script_environment, start

LASTING = ["sleep", "600"]


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> asyncio.Queue[Process]:
    """The processes that were."""
    found = asyncio.Queue[Process]()
    start = asyncio.create_subprocess_exec

    async def noted(*words: str, **more: Any) -> Process:
        child = await start(*words, **more)
        found.put_nowait(child)
        return child

    monkeypatch.setattr(asyncio, "create_subprocess_exec", noted)
    return found


async def test_output_and_exit_status_are_returned(tmp_path: Path) -> None:
    done = await run(["sh", "-c", "pwd; echo trouble >&2; exit 3"], 30, cwd=str(tmp_path))
    assert done == CommandResult(3, f"{tmp_path}\n".encode(), b"trouble\n")


async def test_it_reads_nothing_of_ours_and_may_be_left_unheard() -> None:
    silent = asyncio.subprocess.DEVNULL
    assert await run(["sh", "-c", "cat; echo word"], 30, out=silent, err=silent) == CommandResult(0, b"", b"")
    both = await run(["sh", "-c", "echo one; echo two >&2"], 30, err=asyncio.subprocess.STDOUT)
    assert both == CommandResult(0, b"one\ntwo\n", b"")


async def test_one_that_cannot_be_started() -> None:
    with pytest.raises(FileNotFoundError):
        await run(["/nonexistent/program"], 30)


async def test_one_that_takes_too_long_is_killed(started: asyncio.Queue[Process]) -> None:
    with pytest.raises(TimeoutError):
        await run(LASTING, 0.01)
    assert started.get_nowait().returncode == -signal.SIGKILL


async def test_a_cancelled_caller_ends_the_child(started: asyncio.Queue[Process]) -> None:
    task = asyncio.create_task(run(LASTING, 600))
    child = await started.get()
    assert child.returncode is None
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert child.returncode == -signal.SIGKILL


@pytest.mark.slow
async def test_a_grandchild_with_open_pipes_leaves_no_descriptor(tmp_path: Path) -> None:
    before = set(os.listdir("/proc/self/fd"))
    with pytest.raises(TimeoutError):
        await run(["sh", "-c", f"sleep 600 & echo $! > {tmp_path}/pid; wait"], 0.5)
    await asyncio.sleep(0.05)
    assert set(os.listdir("/proc/self/fd")) <= before
    os.kill(int((tmp_path / "pid").read_text()), signal.SIGKILL)


async def test_one_that_says_too_much_is_killed(started: asyncio.Queue[Process]) -> None:
    with pytest.raises(OSError, match="it prints more than 16 MB"):
        await run(["yes"], 30)
    assert started.get_nowait().returncode == -signal.SIGKILL


# What children inherit.

DAEMON_VARIABLES = {
    "NOTIFY_SOCKET": "/run/systemd/notify", "WATCHDOG_USEC": "1", "LISTEN_FDS": "1",
    "LD_PRELOAD": "", "IFS": " ",
}  # fmt: skip


@pytest.fixture
def inherited(monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """A descriptor as the process that starts the daemon may leave it, and the variables of systemd."""
    for name, value in {**DAEMON_VARIABLES, "SITE": "north"}.items():
        monkeypatch.setenv(name, value)
    descriptor = os.open("/etc/hostname", os.O_RDONLY)
    os.set_inheritable(descriptor, True)
    yield descriptor
    os.close(descriptor)


LOOK = "ls /proc/$$/fd; cut -d ' ' -f 5 /proc/$$/stat; echo $$; umask; pwd; env"


def is_open(descriptor: int, listed: list[str]) -> bool:
    return str(descriptor) in listed


def test_a_script_gets_no_descriptor_and_the_environment_without_the_daemon_s_variables(
    inherited: int, tmp_path: Path
) -> None:
    before = os.umask(0o027)
    try:
        child = start(["/bin/sh", "-c", f"exec >{tmp_path}/out; {LOOK}"], script_environment())
        assert child.wait(30) == 0
    finally:
        os.umask(before)
    lines = (tmp_path / "out").read_text().splitlines()
    assert not is_open(inherited, lines[: lines.index("SITE=north")])
    assert str(child.pid) in [line.strip() for line in lines if line.strip() != lines[0]]
    assert {"0027", os.getcwd(), "SITE=north"} <= set(lines)  # as with keepalived
    assert not {line.partition("=")[0] for line in lines} & set(DAEMON_VARIABLES)


@pytest.mark.parametrize("way", ["asyncio", "thread"])
async def test_a_program_gets_no_descriptor_and_a_minimal_environment(way: str, inherited: int) -> None:
    command = ["sh", "-c", "ls /proc/$$/fd; umask; pwd; env"]
    if way == "asyncio":
        output = (await run(command, 30)).out.decode()
    else:
        output = (await asyncio.to_thread(run_blocking, command, 30)).stdout
    lines = output.splitlines()
    assert not is_open(inherited, lines)
    assert {"0022", "/", "LC_ALL=C"} <= set(lines)
    names = {line.partition("=")[0] for line in lines if "=" in line}
    added_by_the_shell = {"PWD", "OLDPWD", "SHLVL", "_"}
    assert names - added_by_the_shell <= {
        "HOME", "LC_ALL", "LOGNAME", "PATH", "SHELL", "TMPDIR", "TZ", "USER",
    }  # fmt: skip


SIGNALS = """
import signal, subprocess
from keepalive_py.system.subprocesses import reset_signals, script_environment, start
reset_signals(keep=[signal.SIGUSR1])
child = start(["sh", "-c", "grep -E 'SigBlk|SigIgn' /proc/self/status > {file}"], script_environment())
raise SystemExit(child.wait(30))
"""


@pytest.mark.slow
def test_signals_that_were_blocked_or_ignored_at_the_start_are_not_so_for_children(tmp_path: Path) -> None:
    def prepare() -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        for number in (signal.SIGCHLD, signal.SIGQUIT, signal.SIGUSR1):
            signal.signal(number, signal.SIG_IGN)

    program = SIGNALS.format(file=tmp_path / "out")
    subprocess.run([sys.executable, "-c", program], preexec_fn=prepare, check=True, timeout=60)
    masks = dict(line.split(":\t") for line in (tmp_path / "out").read_text().splitlines())
    assert int(masks["SigBlk"], 16) == 0
    assert int(masks["SigIgn"], 16) == 1 << (signal.SIGUSR1 - 1)

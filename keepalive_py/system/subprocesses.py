"""Start the child processes of the daemon: every program, and the spawners of scripts, are started here.

A child gets its arguments as they are, /dev/null as standard input, no descriptor above 2, a process group of
its own, default signal handlers, and one of two environments: `script_environment` for the commands of the
configuration, `tool_environment` for programs that the daemon needs itself, such as modprobe(8).
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import signal
import subprocess
import sys
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from keepalive_py.system.spawner import execute

__all__ = [
    "INHERITED_NICE", "REAL_PYTHON", "CommandResult", "Process", "reset_signals", "run",
    "run_blocking", "script_environment", "start", "start_python", "tool_environment",
]  # fmt: skip

# The directory that contains this package. A child Python needs it if the package is not installed.
PACKAGE_PARENT: Final = os.path.realpath(__file__).rsplit("/", 3)[0] or "/"
# In a virtual environment `sys.executable` is a link to this one or a copy, which an installation may remove.
REAL_PYTHON: Final = os.path.realpath(sys._base_executable)  # type: ignore[attr-defined]
MAX_OUTPUT: Final = 1 << 24  # bytes of each stream
KILL_TIMEOUT: Final = 1.0  # seconds; a process in an uninterruptible system call does not end
INHERITED_NICE: Final = os.getpriority(os.PRIO_PROCESS, 0)  # before `checker_priority` changes it

# keepalived removes the first three. The others belong to the daemon's own relation with systemd: with them a
# script could report for the daemon or take its sockets (systemd.exec(5)).
WITHHELD_FROM_SCRIPTS: Final = frozenset({
    "IFS", "LD_PRELOAD", "LD_LIBRARY_PATH",
    "NOTIFY_SOCKET", "WATCHDOG_PID", "WATCHDOG_USEC", "MAINPID", "MANAGERPID", "SYSTEMD_EXEC_PID",
    "LISTEN_FDS", "LISTEN_FDNAMES", "LISTEN_PID", "LISTEN_PIDFDID", "FDSTORE",
    "JOURNAL_STREAM", "MEMORY_PRESSURE_WATCH", "MEMORY_PRESSURE_WRITE",
    # A start sets these without systemd.
    "KEEPALIVE_PY_STATE_DIRECTORY", "KEEPALIVE_PY_STATE_TAKEN", "KEEPALIVE_PY_STATE_BY_DEFAULT",
})  # fmt: skip
PASSED_TO_TOOLS: Final = ("HOME", "LOGNAME", "SHELL", "TMPDIR", "TZ", "USER")
SYSTEM_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
TOOL_UMASK: Final = 0o022  # with the daemon's umask, a tool would create directories that cannot be entered
# Python ignores these for itself and restores them in each child (`restore_signals`).
IGNORED_BY_PYTHON: Final = frozenset({signal.SIGPIPE, signal.SIGXFSZ})

CLEAN: Final[dict[str, Any]] = {  # the arguments of Popen for every child
    "stdin": DEVNULL, "close_fds": True, "restore_signals": True, "process_group": 0,
}  # fmt: skip

Process = subprocess.Popen[bytes]


class CommandResult(NamedTuple):
    """How a command ended and what it printed, as far as that was read."""

    status: int
    out: bytes
    err: bytes


def script_environment(environment: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return the environment of scripts: that of the daemon, as with keepalived, without its private
    variables."""
    inherited = os.environ if environment is None else environment
    return {name: value for name, value in inherited.items() if name not in WITHHELD_FROM_SCRIPTS}


def tool_environment() -> dict[str, str]:
    """Return the environment of system programs, which print English texts that we can parse."""
    passed = {name: os.environ[name] for name in PASSED_TO_TOOLS if name in os.environ}
    path = f"{os.environ['PATH']}:/usr/sbin:/sbin" if os.environ.get("PATH") else SYSTEM_PATH
    return {**passed, "PATH": path, "LC_ALL": "C"}


def start(
    argv: Sequence[str],
    environment: Mapping[str, str],
    *,
    name: str = "",
    user: int | None = None,
    group: int | None = None,
    extra_groups: Iterable[int] | None = None,
    nice: int = INHERITED_NICE,
    output: int = DEVNULL,
    pass_fds: Sequence[int] = (),
) -> Process:
    """Start a script or a spawner. It keeps the daemon's working directory and umask, as with keepalived.

    What it prints goes to the descriptor `output`. `name` is that of `spawner.execute`.

    Without `user`, Python uses vfork(2), which takes 0.2 ms. With `user` it has to fork, which copies the
    page tables. Raises OSError if the file cannot be executed.
    """
    with _thread_at_nice(nice):
        return execute(
            argv, name, env=environment, stdout=output, stderr=output, user=user, group=group,
            extra_groups=extra_groups, pass_fds=pass_fds, **CLEAN,
        )  # fmt: skip


@contextlib.contextmanager
def _thread_at_nice(nice: int) -> Iterator[None]:
    """Set the nice value of this thread for a moment, so that a child inherits it."""
    own = os.getpriority(os.PRIO_PROCESS, 0)
    if own == nice:
        yield
        return
    with contextlib.suppress(PermissionError):
        os.setpriority(os.PRIO_PROCESS, 0, nice)
    try:
        yield
    finally:
        with contextlib.suppress(PermissionError):
            os.setpriority(os.PRIO_PROCESS, 0, own)


def start_python(module: str, descriptor: int, *others: int, words: Sequence[str] = ()) -> Process:
    """Start a module of this program as a process. Raises OSError.

    The process inherits `descriptor` and `others`. Its arguments are `words`, and then the number of
    `descriptor`.
    """
    environment = {**tool_environment(), "PYTHONPATH": PACKAGE_PARENT}
    return subprocess.Popen(
        [sys.executable, "-P", "-m", module, *words, str(descriptor)],
        env=environment, stdout=DEVNULL, cwd="/", pass_fds=[descriptor, *others], **CLEAN,
    )  # fmt: skip


async def run(
    command: Sequence[str],
    timeout: float,
    *,
    standard_input: bytes = b"",
    environment: Mapping[str, str] | None = None,
    cwd: str = "/",
    out: int = PIPE,
    err: int = PIPE,
) -> CommandResult:
    """Run a program and wait for it; `out` and `err` are as in asyncio.subprocess.

    A stream that is not captured is not waited for, even if a grandchild holds it open. Raises OSError if the
    program cannot be started or prints more than MAX_OUTPUT, TimeoutError after `timeout` seconds. The
    program is killed then, and when the caller is cancelled.
    """
    child = await asyncio.create_subprocess_exec(
        *command, env=environment or tool_environment(), cwd=cwd, umask=TOOL_UMASK, stdout=out, stderr=err,
        **{**CLEAN, "stdin": PIPE if standard_input else DEVNULL},
    )  # fmt: skip
    try:
        async with asyncio.timeout(timeout):
            if child.stdin is not None:
                child.stdin.write(standard_input)
                child.stdin.write_eof()
            output, errors = await asyncio.gather(read_all(child.stdout), read_all(child.stderr))
            await child.wait()
    finally:
        if child.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                child.kill()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(KILL_TIMEOUT):
                    await child.wait()
        # Otherwise the pipes stay open for as long as a grandchild holds the other end.
        child._transport.close()  # type: ignore[attr-defined]  # asyncio has no other way
    assert child.returncode is not None
    return CommandResult(child.returncode, output, errors)


def run_blocking(
    command: Sequence[str], timeout: float, stdin: str | None = None
) -> subprocess.CompletedProcess[str]:
    """Run a program from a thread and return its output. Raises OSError, subprocess.TimeoutExpired."""
    options: dict[str, Any] = {**CLEAN} if stdin is None else {**CLEAN, "stdin": None, "input": stdin}
    return subprocess.run(
        command, env=tool_environment(), cwd="/", umask=TOOL_UMASK, capture_output=True, text=True,
        errors="replace", timeout=timeout, check=False, **options,
    )  # fmt: skip


async def read_all(stream: asyncio.StreamReader | None) -> bytes:
    """Read to the end of the stream. Raises OSError for more than MAX_OUTPUT."""
    output = bytearray()
    while stream is not None and (block := await stream.read(1 << 16)):
        output += block
        if len(output) > MAX_OUTPUT:
            raise OSError(errno.EFBIG, f"it prints more than {MAX_OUTPUT >> 20} MB")
    return bytes(output)


def reset_signals(keep: Iterable[int] = ()) -> None:
    """Undo what the parent process blocked or ignored, since execve(2) passes both on to every child. With
    SIGCHLD ignored, the kernel would keep no exit status. Signals in `keep` stay ignored."""
    for number in signal.valid_signals() - IGNORED_BY_PYTHON - set(keep):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())

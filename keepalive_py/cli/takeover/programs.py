"""The two programs that can replace each other: how to find, check, start, stop and end them."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from keepalive_py.cli import options as command_line
from keepalive_py.dataplane.table_managers import KEEPALIVED, OURS, find_managers, read_process
from keepalive_py.errors import KeepaliveError
from keepalive_py.system import identity
from keepalive_py.system.listeners import CREDENTIALS
from keepalive_py.system.systemd import unit_in
from keepalive_py.vrrp.supervisor import MODULE as VRRP_MODULE

__all__ = [
    "KEEPALIVE_PY",
    "KEEPALIVED_PROGRAM",
    "Program",
    "Running",
    "find_pids",
    "find_running",
    "run",
    "uses_systemd",
]

START_TIMEOUT: Final = 120.0  # s
PAUSE_TIMEOUT: Final = 2.0  # s
POLL_INTERVAL: Final = 0.05  # s
SYSTEMD_RUNS: Final = Path("/run/systemd/system")  # sd_booted(3)
PID_FILES: Final = ("/run", "/run/keepalived")  # the directories that are searched for pid files
BACKUP_SUFFIX: Final = ".takeover"  # appended to the pid files and the unit file of the old program


@dataclass(frozen=True, slots=True)
class Program:
    """keepalived or keepalive-py, as something to start."""

    name: str
    command: tuple[str, ...]
    flags: Sequence[command_line.Flag]  # the options that it knows

    @property
    def unit(self) -> str:
        return f"{self.name}.service"

    def arguments(self, words: Sequence[str]) -> list[str]:
        """Translate the arguments of the other program: leave out what this one does not know, and run in the
        background."""
        known = command_line.parse(words).flags
        return [
            f"--{flag.long}={argument}" if argument is not None else f"--{flag.long}"
            for flag, argument in known
            if flag in self.flags and flag.long != "dont-fork"
        ]


# Python code that runs our daemon with its first argument as the program's name, as packaging/keepalived.c
# does. Under the name `keepalived`, the daemon imitates keepalived's process name and version.
UNDER_A_NAME: Final = "import sys; del sys.argv[0]; from keepalive_py.__main__ import run; run()"
# It is started in keepalived's working directory. -P keeps Python from importing modules from there.
KEEPALIVE_PY: Final = Program(
    OURS, (sys.executable, "-P", "-c", UNDER_A_NAME), (*command_line.FLAGS, *command_line.OWN_FLAGS)
)
# Debian's build of keepalived does not know --log-file, so that option is not passed on.
KEEPALIVED_PROGRAM: Final = Program(
    KEEPALIVED, (KEEPALIVED,), [flag for flag in command_line.FLAGS if flag.long != "log-file"]
)


@dataclass(slots=True)
class Running:
    """A running program."""

    program: Program
    pid: int  # of the main process
    words: list[str]  # the arguments on its command line
    directory: str  # its working directory
    unit: str  # "" if systemd did not start it

    def processes(self) -> list[int]:
        """Return the main process and its children of the same program, but not scripts."""
        executables = [os.readlink(f"/proc/{self.pid}/exe")]
        # The main process may be the launcher packaging/keepalived.c, while its children run Python itself.
        if self.program is KEEPALIVE_PY:
            executables.append(os.path.realpath(sys.executable))
        own_children = [pid for pid in children(self.pid) if executable_of(pid) in executables]
        return [self.pid, *own_children]

    def environment(self) -> dict[str, str]:
        words = os.fsdecode(Path(f"/proc/{self.pid}/environ").read_bytes()).split("\0")
        return {name: value for name, _, value in (word.partition("=") for word in words) if name}

    def started_as(self) -> str:
        """Return the program name for our daemon: keepalived's own first word, so that `pgrep -f` still
        matches.
        """
        first = os.fsdecode(Path(f"/proc/{self.pid}/cmdline").read_bytes()).partition("\0")[0]
        return first if os.path.basename(first) == KEEPALIVED else KEEPALIVED

    def readers_of(self, fifos: Collection[str]) -> list[int]:
        """Return the pids of the scripts that read these notify FIFOs, with their subshells.

        Services that such a script has started are not included.
        """
        daemon_pids = self.processes()
        if not fifos:
            return []
        readers = []
        for process in Path("/proc").glob("[0-9]*"):
            pid = int(process.name)
            with contextlib.suppress(OSError):  # the process has ended
                if (
                    pid not in daemon_pids
                    and self._shares_mounts_and_cgroup(process)
                    and _uses_fifo(process, fifos, parents=daemon_pids)
                ):
                    readers.append(pid)
        return readers

    def _shares_mounts_and_cgroup(self, process: Path) -> bool:
        """Tell whether a process has the mount namespace and cgroup of this program. Raises OSError."""
        main = Path(f"/proc/{self.pid}")
        if not (process / "ns/mnt").samefile(main / "ns/mnt"):
            return False
        return (process / "cgroup").read_bytes() == (main / "cgroup").read_bytes()

    def set_watchdog(self, seconds: int | None) -> None:
        """Set the timeout of systemd's watchdog for this daemon. None restores the timeout of its unit.

        A paused daemon sends no heartbeats, so systemd would end it. The message is sent in the daemon's
        name, which root may do (sd_pid_notify(3)). Without a watchdog, nothing happens.
        """
        with (
            contextlib.suppress(KeyError, OSError),
            socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel,
        ):
            variables = self.environment()
            unit_timeout = variables["WATCHDOG_USEC"]
            address = variables["NOTIFY_SOCKET"]
            text = f"WATCHDOG_USEC={unit_timeout if seconds is None else seconds * 1_000_000}\nWATCHDOG=1"
            sender = (socket.SOL_SOCKET, socket.SCM_CREDENTIALS, CREDENTIALS.pack(self.pid, 0, 0))
            channel.sendmsg([text.encode()], [sender], 0, re.sub("^@", "\0", address))

    def stop(self) -> None:
        """Pause all processes by SIGSTOP. The main process comes first, or it could restart a child.

        A process pauses only when it next runs, or when its system call has ended. Until then, it still
        counts as the table's manager. One that hangs in the kernel is not awaited: it runs no code either.
        """
        pids = self.processes()
        send(pids, signal.SIGSTOP)
        with contextlib.suppress(KeepaliveError):
            wait_until(lambda: all(map(is_paused, pids)), f"the pause of {self.program.name}", PAUSE_TIMEOUT)

    def kill(self) -> None:
        """Kill all processes, and wait for their end.

        The children come first. They get SIGTERM when the main process ends, and would then remove services
        and addresses.
        """
        pids = [] if has_ended(self.pid) else self.processes()
        send(reversed(pids), signal.SIGKILL)
        wait_until(lambda: all(map(has_ended, pids)), f"the end of {self.program.name}")

    def pid_files(self) -> Iterator[Path]:
        """Yield the files that contain one of this program's pids, from its options and the usual
        directories.
        """
        pids = {str(pid) for pid in self.processes()}
        named = [argument for flag, argument in command_line.parse(self.words).flags if "pid" in flag.long]
        files = [Path(self.directory, name) for name in named if name]
        files += [path for directory in PID_FILES for path in Path(directory).glob("*.pid")]
        for path in dict.fromkeys(files):
            with contextlib.suppress(OSError, UnicodeError):
                if path.read_text().strip() in pids:
                    yield path


def _uses_fifo(process: Path, fifos: Collection[str], parents: Collection[int]) -> bool:
    """Return whether a process has a FIFO as its last argument, as the script and its subshells do, or is a
    child of `parents` that has one open. Raises OSError."""
    arguments = os.fsdecode((process / "cmdline").read_bytes()).split("\0")[:-1]
    if arguments and arguments[-1] in fifos:
        return True
    if parent_of(int(process.name)) not in parents:
        return False
    return any(os.readlink(descriptor) in fifos for descriptor in (process / "fd").iterdir())


def find_running(program: Program) -> Running:
    """Return the program in this network namespace. Raises KeepaliveError."""
    pids = find_pids(program)
    # A pid of 0 stands for a process in another container.
    if len(pids) != 1 or not pids[0]:
        how = f"runs {len(pids)} times" if len(pids) > 1 else "does not run"
        raise KeepaliveError(f"{program.name} {how} in this network namespace and container")
    pid = pids[0]
    first, *words = Path(f"/proc/{pid}/cmdline").read_text().split("\0")[:-1]
    if os.path.basename(first) == KEEPALIVED and program.name == OURS:
        # Under keepalived's name, our daemon has overwritten its command line. Empty words are padding.
        words = list(filter(None, words))
    elif program.name == OURS:  # the first words are for the interpreter
        names = [os.path.basename(word) for word in words]
        # The last name is that of a daemon which starts under it, and has yet to overwrite these words.
        found = [names.index(name) for name in (OURS, "keepalive_py", KEEPALIVED) if name in names]
        if not found:
            raise KeepaliveError(f"{program.name} does not run: only a child of it is left")
        words = words[min(found) + 1 :]
    directory = os.readlink(f"/proc/{pid}/cwd")  # may exist only in the mount namespace of a unit
    return Running(program, pid, words, directory if os.path.isdir(directory) else "/", own_unit_of(pid))


def find_pids(program: Program) -> list[int]:
    """Return its main processes that manage the IPVS table or run VRRP in this network namespace."""
    pids = {manager.pid for manager in find_managers() if manager.name == program.name}
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # the process has ended
            if (path / "ns/net").samefile("/proc/self/ns/net") and is_part_of(program, path):
                pids.add(parent_of(int(path.name)))
    return sorted(pids)


def is_part_of(program: Program, process: Path) -> bool:
    """Tell whether `process`, a directory of /proc, is a child of the program's main process. Raises OSError.

    A node that only runs VRRP manages no table, so `find_pids` finds its main process through this child.
    """
    if program is KEEPALIVE_PY:
        return _is_child_of_our_daemon(process)
    child = read_process(int(process.name))  # None unless it is keepalived or a like program, and not paused
    if child is None or child.name != program.name or child.main_pid == child.pid:
        return False
    # If the grandparent is keepalived too, this is a fork of a child that is about to execute a script.
    return read_process(parent_of(child.parent)) is None


def _is_child_of_our_daemon(process: Path) -> bool:
    pid = int(process.name)
    words = (process / "cmdline").read_text(errors="replace").split("\0")
    is_named_keepalived = os.path.basename(words[0]) == KEEPALIVED
    # Our processes may be named keepalived. Unlike keepalived's, they catch our signal for an upgrade.
    is_renamed = is_named_keepalived and all(map(identity.catches_our_signal, (pid, parent_of(pid))))
    # The VRRP process is either a fork with a new command line, or `python -P -m VRRP_MODULE`.
    is_vrrp = words[0] == identity.FORKED_VRRP or words[2:4] == ["-m", VRRP_MODULE]
    return (is_renamed or is_vrrp) and process.stat().st_uid == os.geteuid()


def parent_of(pid: int) -> int:
    """Raises OSError."""
    stat = Path(f"/proc/{pid}/stat").read_text(errors="replace")
    _state, parent, *_ = stat.rpartition(")")[2].split()  # the fields after the name, see proc(5)
    return int(parent)


def unit_of(pid: int) -> str:
    """Return the systemd service of a process, or ""."""
    if not uses_systemd():
        return ""
    return unit_in(Path(f"/proc/{pid}/cgroup").read_text())


def own_unit_of(pid: int) -> str:
    """Return the systemd unit whose daemon this process is, or "".

    A unit counts if its name contains "keepalive", or if the process is its main process. rc-local.service
    never counts: like the unit of cron, it has merely started the daemon.
    """
    unit = unit_of(pid)
    if not unit or "keepalive" in unit:
        return unit
    is_main = output_of("systemctl", "show", "--property=MainPID", unit).strip() == f"MainPID={pid}"
    return unit if is_main and unit != "rc-local.service" else ""


def uses_systemd() -> bool:
    return SYSTEMD_RUNS.is_dir()


def children(pid: int) -> list[int]:
    pids = []
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if parent_of(int(path.name)) == pid:
                pids.append(int(path.name))
    return pids


def executable_of(pid: int) -> str:
    """Return "" for a process that has ended."""
    try:
        return os.readlink(f"/proc/{pid}/exe")
    except OSError:
        return ""


def run(*command: str, directory: str = "/") -> None:
    """Run a command. Raises KeepaliveError with its error output."""
    done = subprocess.run(command, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, cwd=directory)
    if done.returncode:
        shown = " ".join(command).removeprefix(f"{' '.join(KEEPALIVE_PY.command)} ")
        raise KeepaliveError(f"{shown}: status {done.returncode}\n{done.stderr.strip()}")


def output_of(*command: str) -> str:
    """Raises KeepaliveError."""
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace")
    if done.returncode:
        raise KeepaliveError(f"{' '.join(command)}: status {done.returncode}\n{done.stderr.strip()}")
    return done.stdout


def send(pids: Iterable[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def handles_signal(pid: int, number: signal.Signals) -> bool:
    """Tell whether a process has a handler for a signal, or reads it from a signalfd(2) as keepalived 2 does.

    Raises OSError.
    """
    process = Path(f"/proc/{pid}")
    masks = re.findall(rb"(?m)^SigCgt:\s*(\w+)", (process / "status").read_bytes())
    for descriptor in (process / "fdinfo").iterdir():
        with contextlib.suppress(OSError):  # it has been closed
            masks += re.findall(rb"(?m)^sigmask:\s*(\w+)", descriptor.read_bytes())
    return any(int(mask, 16) & (1 << (number - 1)) for mask in masks)


def has_ended(pid: int) -> bool:
    """Tell whether a process is gone or a zombie. A zombie has no link `exe` any more."""
    return not os.path.exists(f"/proc/{pid}/exe")


def is_paused(pid: int) -> bool:
    """Tell whether a process is stopped or has ended."""
    try:
        after_name = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2]
    except OSError:
        return True
    return after_name.split()[0] in (b"T", b"t", b"Z")


def step(text: str) -> None:
    """Print a line of progress. A closed terminal must not interrupt the takeover."""
    with contextlib.suppress(OSError):
        print(text, flush=True)


def wait_until(condition: Callable[[], bool], what: str, seconds: float = START_TIMEOUT) -> None:
    """Raises KeepaliveError if the condition is still false after `seconds`."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise KeepaliveError(f"{what}: not within {seconds:g} s")
        time.sleep(POLL_INTERVAL)

"""Find the programs that manage the IPVS table of a network namespace.

Two managers of one service undo each other's changes, and when one of them stops, it removes the service. The
managers are found in two ways:

- Our own daemon listens on an abstract Unix socket (unix(7)), which is called its *mark*. The socket's name
  belongs to the network namespace, as the table does, and disappears with the process. So it is also found
  from a container that does not see the processes of the host. The socket answers with the daemon's `Claim`,
  which lists its services. If the daemon needs the whole table, `Claim.whole` says why. An empty claim is
  false, and conflicts with nothing.
- Other programs are found in the process table. A pid file would not do, because keepalived 2.2.7 does not
  lock it. These programs publish no claim, so their services are inferred from the IPVS table.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import socket
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from keepalive_py.dataplane.claims import EVERYTHING, Claim
from keepalive_py.errors import ConflictError
from keepalive_py.kernel import namespaces
from keepalive_py.sessions.proc import parse_services
from keepalive_py.system import identity
from keepalive_py.system.listeners import find_listener, is_trusted, trusted_peer

__all__ = [
    "KEEPALIVED",
    "OURS",
    "Manager",
    "Process",
    "TableManaged",
    "TableMark",
    "find_conflicts",
    "find_managers",
    "processes",
    "read_process",
]

KEEPALIVED: Final = "keepalived"
OURS: Final = "keepalive-py"
OTHERS: Final = frozenset({"ldirectord", "lvsd", "surealived", "seesaw_ncc"})
MARK: Final = "\0keepalive_py/ipvs"
ANSWER_TIMEOUT: Final = 10.0  # s

# Columns of /proc/net/netlink.
PROTOCOL_COLUMN: Final = 1
PORT_ID_COLUMN: Final = 2
NETLINK_GENERIC: Final = "16"  # linux/netlink.h
LIBNL_PID_MASK: Final = 0x3FFFFF
VRRP_ONLY: Final = re.compile(r"--vrrp|-[a-zA-Z]*P[a-zA-Z]*")  # keepalived(8)


@dataclass(frozen=True, slots=True)
class Manager:
    """A program that manages the table. `pid` is that of its main process, 0 if it is not visible here."""

    name: str
    pid: int

    def __str__(self) -> str:
        return f"{self.name} (pid {self.pid})" if self.pid else f"{self.name} (in another container)"


class TableManaged(ConflictError):
    """Other programs manage what this daemon would. The message tells the operator how to change that."""

    def __init__(self, conflicts: Mapping[Manager, str]) -> None:
        names = " and ".join(map(str, conflicts))
        first, reason = next(iter(conflicts.items()))
        if first.name == KEEPALIVED:
            hint = "to take over from it, run `keepalive-ctl takeover`"
        elif first.name == OURS:
            hint = "stop it first"
        else:
            hint = f"to take over, end it with `kill -KILL {first.pid}`, which keeps the table"
        verb = "manages" if len(conflicts) == 1 else "manage"
        super().__init__(f"{names} {verb} the IPVS table of this network namespace: {hint} ({reason})")


class TableMark:
    """Marks the table as managed by this process until `close` or the end of the process."""

    def __init__(self, claim: Callable[[], Claim], namespace: str | None = None) -> None:
        """Needs a running event loop. Raises OSError."""
        self._claim = claim
        self._answers: set[asyncio.Task[None]] = set()
        self._socket = namespaces.run_in(namespace, lambda: socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
        self._socket.setblocking(False)
        try:
            self._socket.bind(f"{MARK}/{os.urandom(8).hex()}")  # several daemons may share the table
        except OSError:
            self._socket.close()
            raise
        self._socket.listen()
        asyncio.get_running_loop().add_reader(self._socket, self._accept)

    def _accept(self) -> None:
        """Answer a connection with the claim.

        A connection of an untrusted user is closed at once. If it stayed in the listen queue, it could fill
        the queue, and other daemons would no longer find the mark.
        """
        with contextlib.suppress(OSError):
            client = self._socket.accept()[0]
            if trusted_peer(client) is None:
                client.close()
                return
            task = asyncio.get_running_loop().create_task(self._answer(client), name="claim")
            self._answers.add(task)
            task.add_done_callback(self._answers.discard)

    async def _answer(self, client: socket.socket) -> None:
        with client, contextlib.suppress(OSError):
            client.setblocking(False)
            async with asyncio.timeout(ANSWER_TIMEOUT):
                await asyncio.get_running_loop().sock_sendall(client, self._claim().encode())

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._socket)
        self._socket.close()


def find_managers(namespace: str | None = None) -> list[Manager]:
    """Return the other programs that manage the table of a network namespace (None: that of this thread).

    Only programs of root or of our own user count, so that other users cannot prevent a start."""
    return list(namespaces.run_in(namespace, _find_managers))


def find_conflicts(
    claim: Claim, namespace: str | None = None, *, only: str = "", own: Claim | None = None
) -> dict[Manager, str]:
    """Return the managers that conflict with a claim, each with the reason. Blocks.

    If `only` is given, only programs with that name count. `own` is our running claim: its services in the
    table are not attributed to another program.
    """

    def find() -> dict[Manager, str]:
        conflicts = {}
        marks = _find_managers()
        claims = {manager: _read_claim(mark) for manager, mark in marks.items() if mark}
        known = [published.services for published in (own or Claim(), *claims.values())]
        for manager, mark in marks.items():
            if only and manager.name != only:
                continue
            if mark:
                reason = claim.conflict_with(claims[manager])
            else:
                # Another program may have any service that none of our daemons has. Even if it has none yet,
                # it may add one a moment later, so it always conflicts with a claim of the whole table.
                other = Claim(_services_in_table().difference(*known))
                reason = claim.conflict_with(other) or claim.whole
            if reason:
                conflicts[manager] = reason
        return conflicts

    return namespaces.run_in(namespace, find) if claim else {}


def _find_managers() -> dict[Manager, str]:
    """Return the managers of this thread's network namespace.

    The value is the name of the mark for one of our daemons, and "" for another program.
    """
    return _find_our_daemons() | _find_other_programs()


def _find_our_daemons() -> dict[Manager, str]:
    managers = {}
    listed = (namespaces.thread_net() / "unix").read_text(errors="replace")
    # The line of a mark ends in "@keepalive_py/ipvs/SUFFIX", with "@" for the NUL.
    for name in dict.fromkeys(re.findall(rf" @({MARK[1:]}/\w+)$", listed, re.MULTILINE)):
        pid = find_listener(f"\0{name}")  # None: no trusted listener; 0: not visible in our PID namespace
        if pid not in (None, os.getpid()):
            managers[Manager(OURS, pid or 0)] = f"\0{name}"
    return managers


def _find_other_programs() -> dict[Manager, str]:
    managers = {}
    sockets = (namespaces.thread_net() / "netlink").stat()
    for process in processes():
        with contextlib.suppress(OSError):  # the process has ended
            is_manager = process.name in OTHERS or (process.name == KEEPALIVED and process.is_checker())
            # The same file means the same network namespace.
            if is_manager and os.path.samestat(os.stat(f"/proc/{process.pid}/net/netlink"), sockets):
                managers[Manager(process.name, process.main_pid)] = ""
    return managers


def _read_claim(mark: str) -> Claim:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as client:
        client.settimeout(ANSWER_TIMEOUT)
        try:
            client.connect(mark)
            with client.makefile("rb") as answer:
                return Claim.decode(answer.read())
        except ConnectionRefusedError:  # it has ended
            return Claim()
        except OSError:
            return EVERYTHING  # its services are unknown, so assume the whole table


def _services_in_table() -> frozenset[str]:
    try:
        with (namespaces.thread_net() / "ip_vs").open() as lines:
            return frozenset(map(str, parse_services(lines).servers))
    except FileNotFoundError:
        return frozenset()


@dataclass(frozen=True, slots=True)
class Process:
    """A running keepalived or other manager.

    Everything is read from files of /proc that need no privilege. The links to the program and to its
    namespaces are avoided: a daemon without CAP_SYS_PTRACE cannot read them for a process that has that
    capability (ptrace(2)).
    """

    name: str
    pid: int
    parent: int
    inner_pid: int  # in its own PID namespace
    words: tuple[str, ...]  # its command line

    @property
    def main_pid(self) -> int:
        """Return the pid of the process that signals go to."""
        parent = read_process(self.parent)
        return self.pid if parent is None or parent.name != self.name else self.parent

    def is_checker(self) -> bool:
        """Return whether this is the process of keepalived that manages the table. Raises OSError.

        That process always has a generic netlink socket, for IPVS. keepalived's VRRP process has such a
        socket only for a sync daemon. The socket is recognized by its address, whose lower 22 bits libnl sets
        to the pid.
        """
        if any(VRRP_ONLY.fullmatch(word) for word in self.words):
            return False
        lines = Path(f"/proc/{self.pid}/net/netlink").read_text().splitlines()
        sockets = (line.split() for line in lines[1:])
        return any(
            fields[PROTOCOL_COLUMN] == NETLINK_GENERIC
            and int(fields[PORT_ID_COLUMN]) & LIBNL_PID_MASK == self.inner_pid
            for fields in sockets
        )


def processes() -> Iterator[Process]:
    """Return the running programs that can manage a table."""
    for entry in os.listdir("/proc"):
        if entry.isdigit() and (process := read_process(int(entry))) is not None:
            yield process


def read_process(pid: int) -> Process | None:
    """Return the process if it is keepalived or another known manager.

    Return None for:

    - any other program, including our own daemon running under the name keepalived;
    - a process of an untrusted user;
    - a process that has ended;
    - a process that is stopped (SIGSTOP), because `keepalive-ctl takeover` stops a program before it starts
      the next.
    """
    try:
        name = Path(f"/proc/{pid}/comm").read_text(errors="replace")
        words = Path(f"/proc/{pid}/cmdline").read_text(errors="replace").split("\0")
        # Try both the command line and the process name: keepalived changes one of them, and ldirectord the
        # other.
        names = {os.path.basename(words[0]), *name.split()[:1]} & {KEEPALIVED, *OTHERS}
        # Our daemon can have the name keepalived. It is recognized by a signal that it catches.
        if not names or identity.catches_our_signal(pid):
            return None
        text = Path(f"/proc/{pid}/status").read_text(errors="replace")
    except OSError:
        return None
    status = {}
    for line in text.splitlines():
        key, _, value = line.partition(":")
        status[key] = value.split()
    if status["State"][0] == "T":  # stopped
        return None
    effective_uid = int(status["Uid"][1])
    if not is_trusted(effective_uid):
        return None
    inner = int(status.get("NSpid", [str(pid)])[-1])  # from Linux 4.1 on
    return Process(names.pop(), pid, int(status["PPid"][0]), inner, tuple(words[1:-1]))

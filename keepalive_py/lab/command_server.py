"""A lab that stays up: a server process that owns the cluster and takes commands over a socket.

A client sends one word, `run` or `down`. The answer to `run` is text for the terminal, and then a line with
the exit status.

When the server ends normally, it ends its child processes and removes the names of its namespaces. If it is
killed, the names remain, and the next lab uses them to find and remove what is left.

`kind` is the routing daemon of the cluster: "bird" or "frr".
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import signal
import socket
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, TextIO

from keepalive_py.errors import KeepaliveError
from keepalive_py.lab.cluster import Cluster
from keepalive_py.lab.scenarios import run_scenarios
from keepalive_py.lab.survival import run_steps
from keepalive_py.lab.waiting import LabError, eventually

HOME: Final = Path("/run/keepalive-lab")
LOCK: Final = Path("/run/keepalive-lab.lock")
PREFIX: Final = "lab-"  # of the names of the namespaces
NAMES: Final = ("client", "bridge", "switch1", "switch2", "node1", "node2", "node3", "rs1", "rs2")
NAMESPACES: Final = Path("/run/netns")
REPLY_TIMEOUT: Final = 900.0  # seconds between two lines


@contextlib.contextmanager
def ending_in_order() -> Iterator[None]:
    """Turn SIGTERM and SIGHUP into an exception, so that the lab is taken down."""

    def leave(number: int, _frame: object) -> None:
        raise SystemExit(128 + number)

    handlers = {number: signal.signal(number, leave) for number in (signal.SIGTERM, signal.SIGHUP)}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)


@contextlib.contextmanager
def cluster(kind: str, nodes: int) -> Iterator[Cluster]:
    """Run a healthy cluster until the end of the block. Raises KeepaliveError, OSError."""
    with exclusive_lock():
        HOME.mkdir(mode=0o755)
        HOME.chmod(0o755)  # FRR does not run as root and has its directories in it
        try:
            built = Cluster(HOME, kind=kind, nodes=nodes)
            try:
                built.publish(PREFIX)  # name the namespaces, for `ip netns exec`
                built.start()
                built.wait_healthy()
                yield built
            finally:
                built.close()
                remove_names()
        finally:
            shutil.rmtree(HOME, ignore_errors=True)


@contextlib.contextmanager
def exclusive_lock() -> Iterator[None]:
    """Allow one lab on this machine, and remove what an earlier one left."""
    with LOCK.open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise LabError("a lab is running already: `keepalive-ctl lab down` stops it") from None
        remove_leftovers()
        yield


def run_scenarios_once(built: Cluster, output: Callable[[str], None]) -> int:
    """Run all scenarios and return the exit status."""
    try:
        run_scenarios(built, output)
        run_steps(built, output)  # the failures that long connections must survive
    except (KeepaliveError, OSError) as error:
        output(f"\nScenario failed: {error}")
        return 1
    output("\nAll scenarios passed.")
    return 0


# The server.


def serve(kind: str, nodes: int, ready: TextIO) -> None:
    """Run the server. Writes `up` or an error to `ready`."""
    try:
        with (
            ending_in_order(),
            cluster(kind, nodes) as built,
            socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener,
        ):
            listener.bind(str(socket_path()))
            listener.listen(1)
            print("up", file=ready, flush=True)
            ready.close()
            while handle_client(listener, built):
                pass
    except Exception as error:  # reported by the process that waits for `ready`
        if not ready.closed:
            print(error if isinstance(error, KeepaliveError) else repr(error), file=ready, flush=True)


def handle_client(listener: socket.socket, built: Cluster) -> bool:
    """Execute one command. Returns False after `down`."""
    connection, _ = listener.accept()
    with connection, connection.makefile("rw", encoding="utf-8") as stream:

        def output(text: str) -> None:
            with contextlib.suppress(OSError):  # the scenarios continue without the client
                print(text, file=stream, flush=True)

        try:
            command = stream.readline().strip()
            if command == "run":
                output(str(run_scenarios_once(built, output)))
            return command != "down"
        except OSError:
            return True


# Clients.


def socket_path() -> Path:
    return HOME / "socket"


def start(kind: str, nodes: int) -> str:
    """Start a server and wait until it is ready. Returns its error, or an empty string."""
    read_end, write_end = os.pipe()
    if os.fork() == 0:
        os.close(read_end)
        _run_server_process(kind, nodes, write_end)
    os.close(write_end)
    with os.fdopen(read_end, encoding="utf-8") as ready:
        reply = ready.read().strip()
    if reply == "up":
        return ""
    return reply or "the process of the lab ended without a message"


def _run_server_process(kind: str, nodes: int, ready: int) -> None:
    """Run the server in the forked process. Never returns."""
    status = 1
    try:
        os.setsid()
        devnull = os.open(os.devnull, os.O_RDWR)
        for descriptor in (0, 1, 2):
            os.dup2(devnull, descriptor)
        with os.fdopen(ready, "w", encoding="utf-8") as stream:
            serve(kind, nodes, stream)
        status = 0
    finally:
        os._exit(status)


def send_command(command: str, output: TextIO = sys.stdout) -> int:
    """Send a command to the server, copy its output and return the exit status. Raises OSError if no server
    runs."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
        connection.settimeout(REPLY_TIMEOUT)
        connection.connect(str(socket_path()))
        with connection.makefile("rw", encoding="utf-8") as stream:
            print(command, file=stream, flush=True)
            # Print each line only when the next has come, because the last one is the exit status.
            last_line: str | None = None
            for line in stream:
                if last_line is not None:
                    print(last_line, end="", file=output, flush=True)
                last_line = line
    if last_line is not None and last_line.strip().isdigit():
        return int(last_line)
    if command == "down":  # it has no reply
        return 0
    print(f"{last_line or ''}the lab has ended before its scenarios", file=output, flush=True)
    return 1


def end() -> None:
    """Take down the running lab, or what is left of one. Raises KeepaliveError, OSError."""
    if is_up():
        send_command("down")
        eventually(lambda: not HOME.exists(), within=60, what="the end of the lab")
    with exclusive_lock():
        pass  # taking the lock has removed the leftovers


def is_up() -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
        try:
            connection.connect(str(socket_path()))
        except OSError:
            return False
    return True


# After a killed server.


def remove_leftovers() -> None:
    """Kill the processes in the namespaces of an earlier lab, and remove their names and its files."""
    from pyroute2 import netns

    pids = netns.ns_pids()
    for name in published_names():
        for pid in pids.get(name, ()):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
    remove_names()
    shutil.rmtree(HOME, ignore_errors=True)


def remove_names() -> None:
    from pyroute2 import netns

    for name in published_names():
        with contextlib.suppress(OSError):
            netns.remove(name)


def published_names() -> list[str]:
    """Return the namespaces of a lab that exist. Another name with PREFIX may be that of the user's own."""
    return sorted(PREFIX + name for name in NAMES if (NAMESPACES / (PREFIX + name)).exists())

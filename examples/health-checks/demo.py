"""Show keepalive-py at work with real servers on loopback.

    python examples/health-checks/demo.py [--keep]

The demo starts some servers and the daemon with the keepalived.conf beside this file. It stops and restarts
servers, reloads a changed configuration, and stops the daemon. After each step it waits until the daemon
shows the expected table.

As root it runs in a network namespace of its own and uses the kernel's IPVS if there is one, otherwise a
table in memory. It never changes the IPVS table of this machine.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import ctypes
import fcntl
import json
import os
import signal
import socket
import struct
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from keepalive_py.lab.daemons import installed_program

HERE = Path(__file__).resolve().parent
PROGRAM = Path(installed_program())
CLONE_NEWNET = 0x40000000  # linux/sched.h
SIOCSIFFLAGS, IFF_UP = 0x8914, 1  # linux/sockios.h, linux/if.h
JSON_DUMP_SIGNAL = signal.SIGRTMIN + 2
STEP_TIMEOUT = 120.0  # seconds; a step takes 1 or 2 on an idle machine
POLL_INTERVAL = 0.2  # seconds
LOG_LINES = 12  # shown on a terminal

WEB = ["127.0.10.1", "127.0.10.2", "127.0.10.3"]
DATABASES = ["127.0.10.11", "127.0.10.12"]
SORRY = "127.0.10.99"
WEB_PORT, DATABASE_PORT = 18080, 15432


class DemoError(Exception):
    """The daemon did not show the expected state."""


def enter_new_network() -> bool:
    """Move into a new network namespace with a loopback interface. Returns False if that is not allowed."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET) != 0:
        return False
    with socket.socket() as sock:
        fcntl.ioctl(sock, SIOCSIFFLAGS, struct.pack("16sh14x", b"lo", IFF_UP))
    return True


def usable_port(port: int) -> int:
    """Return `port`, or a free one if it is in use."""
    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            sock.bind(("0.0.0.0", port))
        except OSError:
            sock.bind(("0.0.0.0", 0))
        return int(sock.getsockname()[1])


class RealServer:
    """A server that replies to every request with status 200."""

    def __init__(self, address: str, port: int) -> None:
        self.address = address
        self.port = port
        self._listener: asyncio.Server | None = None

    async def start(self) -> None:
        self._listener = await asyncio.start_server(self._serve, self.address, self.port)

    def stop(self) -> None:
        if self._listener:
            self._listener.close()
            self._listener = None

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, asyncio.IncompleteReadError):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.0 200 OK\r\n\r\nok\n")
            await writer.drain()
        writer.close()


@dataclass
class DaemonState:
    """The log of the daemon and its table: for each service the names of its servers with their weights,
    None for a server that is out of service."""

    tables: dict[str, list[tuple[str, int | None]]] = field(default_factory=dict)
    log: list[str] = field(default_factory=list)
    all_checked: bool = False

    def weights(self, port: int) -> dict[str, int]:
        """Return the weights by address of the servers that are in service."""
        rows = self.tables.get(f"[192.0.2.10]:tcp:{port}", [])
        return {name.split("]")[0].strip("["): weight for name, weight in rows if weight is not None}


class Screen:
    """Redraws the state on a terminal. Elsewhere it prints new lines and changed tables."""

    def __init__(self, state: DaemonState, title: str) -> None:
        self.state = state
        self.title = title
        self.step = ""
        self.is_terminal = sys.stdout.isatty()
        self._printed_lines = 0
        self._printed_tables: dict[str, list[str]] = {}

    def show_step(self, step: str) -> None:
        self.step = step
        if not self.is_terminal:
            print(f"\n>>> {step}")
        self.refresh()

    def refresh(self) -> None:
        lines = self._all_lines() if self.is_terminal else self._new_lines()
        print("\x1b[H\x1b[2J" * self.is_terminal + "".join(f"{line}\n" for line in lines), end="", flush=True)

    def _tables(self) -> dict[str, list[str]]:
        """Return the lines of each service and of the kernel's table, by title."""
        tables = {
            service: [
                f"    -> {name:<32} {'out of service' if weight is None else f'weight {weight}'}"
                for name, weight in rows
            ]
            for service, rows in self.state.tables.items()
        }
        if kernel := kernel_table():
            tables["IPVS table of the kernel:"] = kernel
        return tables

    def _all_lines(self) -> list[str]:
        tables = [line for title, rows in self._tables().items() for line in (title, *rows)]
        return [self.title, "", f">>> {self.step}", "", *tables, "", "log:", *self.state.log[-LOG_LINES:]]

    def _new_lines(self) -> list[str]:
        lines = [f"    log  {line}" for line in self.state.log[self._printed_lines :]]
        self._printed_lines = len(self.state.log)
        for title, rows in self._tables().items():
            if self._printed_tables.get(title) != rows:
                lines += [title, *rows]
                self._printed_tables[title] = rows
        return lines


def kernel_table() -> list[str]:
    """Return the lines of /proc/net/ip_vs with readable addresses, nothing without IPVS."""
    try:
        rows = Path("/proc/net/ip_vs").read_text().splitlines()[3:]
    except OSError:
        return []
    return [f"    {row[:5]}{decode_endpoint(row.split()[1])}  {' '.join(row.split()[2:4])}" for row in rows]


def decode_endpoint(text: str) -> str:
    """Return `C000020A:0050` as 192.0.2.10:80."""
    address, _, port = text.partition(":")
    return f"{socket.inet_ntoa(bytes.fromhex(address))}:{int(port, 16)}"


class Daemon:
    """keepalive-py with a copy of the configuration."""

    def __init__(self, directory: Path, dataplane: str) -> None:
        self.directory = directory
        self.config = directory / "keepalived.conf"
        self.state = DaemonState()
        self._dataplane = dataplane
        self._process: asyncio.subprocess.Process | None = None
        self.ports = {port: usable_port(port) for port in (WEB_PORT, DATABASE_PORT)}
        text = (HERE / "keepalived.conf").read_text()
        for port, usable in self.ports.items():
            text = text.replace(f" {port}", f" {usable}")
        self.config.write_text(text)

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        home = self.directory
        options = ["-n", "-l", "-G", "-f", self.config, "-p", home / "pid", "-c", home / "checkers.pid"]
        options += ["--dump-dir", home, "--dataplane", self._dataplane, "--control", home / "control.sock"]
        self._process = await asyncio.create_subprocess_exec(
            PROGRAM, *map(str, options), stderr=asyncio.subprocess.PIPE
        )
        reader = asyncio.create_task(self._read_log(self._process.stderr))
        try:
            yield
        finally:
            await self.stop()
            await reader

    async def _read_log(self, stream: asyncio.StreamReader | None) -> None:
        while stream and (line := await stream.readline()):
            text = line.decode(errors="replace").rstrip().split(": ", 1)[-1]  # without the date
            if not text.startswith("Printing JSON"):
                self.state.log.append(text)

    def has_ended(self) -> bool:
        return self._process is None or self._process.returncode is not None

    def send_signal(self, number: int) -> None:
        if self._process and not self.has_ended():
            self._process.send_signal(number)

    async def stop(self) -> int:
        """Stop the daemon and return its exit status."""
        self.send_signal(signal.SIGTERM)
        assert self._process
        return await asyncio.wait_for(self._process.wait(), STEP_TIMEOUT)

    def update_state(self) -> None:
        """Read the last JSON dump and request the next one."""
        if "Startup complete" not in self.state.log or self.has_ended():
            return
        for path in self.directory.glob("*.json"):
            services = json.loads(path.read_text())["virtual_servers"]
            self.state.tables = {service["service"]: server_rows(service) for service in services}
            checks = [
                check
                for service in services
                for server in service["real_servers"]
                for check in server["checks"]
            ]
            self.state.all_checked = all(check["has_run"] for check in checks)
        self.send_signal(JSON_DUMP_SIGNAL)


def server_rows(service: dict[str, Any]) -> list[tuple[str, int | None]]:
    rows = [(server["server"], server["pool_weight"]) for server in service["real_servers"]]
    if sorry := service["sorry_server"]:
        rows.append((f"{sorry['server']} (sorry)", 1 if sorry["in_use"] else None))
    return rows


class Demo:
    """The steps of the demo."""

    def __init__(self, daemon: Daemon, screen: Screen, *, keep: bool) -> None:
        self.daemon = daemon
        self.screen = screen
        self.keep = keep
        self.pause = 1.2 if screen.is_terminal else 0.0  # seconds to read the result of a step
        self.web = [RealServer(address, daemon.ports[WEB_PORT]) for address in WEB]
        self.databases = [RealServer(address, daemon.ports[DATABASE_PORT]) for address in DATABASES]

    async def run(self) -> None:
        for server in (*self.web, *self.databases):
            await server.start()
        async with self.daemon.running():
            self.screen.show_step("Start the daemon. All servers are up.")
            await self.wait_until(lambda: self.daemon.state.all_checked)
            await self.wait_weights(dict.fromkeys(WEB, 1), dict.fromkeys(DATABASES, 1))
            await self.run_steps()
            if self.keep:
                self.screen.show_step("Press Ctrl-C to end.")
                with contextlib.suppress(asyncio.CancelledError):
                    while not self.daemon.has_ended():
                        await self.poll()
            self.screen.show_step("Stop the daemon. It removes its services from the table.")
            status = await self.daemon.stop()
            self.screen.refresh()
            if status != 0:
                raise DemoError(f"the daemon ended with status {status}")

    async def run_steps(self) -> None:
        self.screen.show_step(f"Stop web server {WEB[1]}. It is removed from the table.")
        self.web[1].stop()
        await self.wait_weights({WEB[0]: 1, WEB[2]: 1})

        self.screen.show_step("Restart it. It is added again.")
        await self.web[1].start()
        await self.wait_weights(dict.fromkeys(WEB, 1))

        self.screen.show_step(f"Stop database {DATABASES[0]}. It stays with weight 0 (inhibit_on_failure).")
        self.databases[0].stop()
        await self.wait_weights(None, {DATABASES[0]: 0, DATABASES[1]: 1})
        await self.databases[0].start()
        await self.wait_weights(None, dict.fromkeys(DATABASES, 1))

        self.screen.show_step(f"Change the weight of {WEB[0]} to 3 in the configuration, and reload.")
        text = self.daemon.config.read_text()
        self.daemon.config.write_text(text.replace("weight 1", "weight 3", 1))
        self.daemon.send_signal(signal.SIGHUP)
        await self.wait_weights({WEB[0]: 3, WEB[1]: 1, WEB[2]: 1})

        self.screen.show_step("Stop all web servers. The sorry server is used.")
        for server in self.web:
            server.stop()
        await self.wait_weights({SORRY: 1})

        self.screen.show_step("Restart them. The sorry server is removed.")
        for server in self.web:
            await server.start()
        await self.wait_weights({WEB[0]: 3, WEB[1]: 1, WEB[2]: 1})

    async def wait_weights(self, web: dict[str, int] | None, databases: dict[str, int] | None = None) -> None:
        """Wait until the table has exactly these servers. None: any."""
        state = self.daemon.state
        await self.wait_until(
            lambda: web in (None, state.weights(80)) and databases in (None, state.weights(5432))
        )
        await asyncio.sleep(self.pause)

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + STEP_TIMEOUT
        while not condition():
            if self.daemon.has_ended():
                raise DemoError("the daemon has ended")
            if time.monotonic() > deadline:
                raise DemoError(f"no result within {STEP_TIMEOUT:g} s: {self.screen.step}")
            await self.poll()
        self.screen.refresh()

    async def poll(self) -> None:
        await asyncio.sleep(POLL_INTERVAL)
        self.daemon.update_state()
        self.screen.refresh()


async def run_demo(dataplane: str, title: str, *, keep: bool) -> None:
    with tempfile.TemporaryDirectory(prefix="keepalive-demo.") as directory:
        daemon = Daemon(Path(directory), dataplane)
        await Demo(daemon, Screen(daemon.state, title), keep=keep).run()


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--keep", action="store_true", help="keep the daemon running until Ctrl-C")
    keep = parser.parse_args().keep
    if not PROGRAM.exists():
        print(f"{PROGRAM} is not installed: run `pip install .`", file=sys.stderr)
        return 1
    if os.geteuid() == 0 and enter_new_network():
        dataplane, title = "auto", "keepalive-py demo in a network namespace"
    else:
        dataplane, title = "memory", "keepalive-py demo with a table in memory"
    print(title)
    try:
        asyncio.run(run_demo(dataplane, title, keep=keep))
    except DemoError as error:
        print(f"Demo failed: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        pass
    print("\nDemo finished.")
    return 0


if __name__ == "__main__":
    sys.exit(main())

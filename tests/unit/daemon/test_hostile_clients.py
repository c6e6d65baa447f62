"""Two hundred clients that mean ill, beside checks that must not notice.

The daemon runs in a process of its own. The test counts the calls in each turn of its loop.
How late probes begin also depends on who else uses the machine: bench/busy_api.py measures that.
"""

from __future__ import annotations

import contextlib
import json
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from keepalive_py.client.api import NotAnswered, RequestRejected
from keepalive_py.client.blocking import Client

TURN_LIMIT = 60_000  # calls
PROBES = 2400  # that must have run while the clients were there: longer than a head may take
CLIENTS = 260  # three fifths of them keep their connection: more than the daemon accepts
PATIENCE = 120.0  # seconds; never waited for in vain
TESTS = Path(__file__).parents[2]

PROGRAM = """
import asyncio, json, os, sys
from pathlib import Path
from keepalive_py.control.http.unix_socket import ControlSocket, load_server
from keepalive_py.daemon.options import Options
from keepalive_py.probing import subscriptions
from keepalive_py.testing.in_process import InProcessDaemon, InProcessEnvironment, loaded
from unittest.mock import AsyncMock
from work import CountingSelector
import structlog
structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(50))
assert subscriptions.START_DELAY
subscriptions.START_DELAY = 0.1

async def main():
    options = Options(config_file=sys.argv[1])
    stage = InProcessEnvironment(Path(os.path.dirname(sys.argv[1])))
    daemon = InProcessDaemon(options, stage, loaded(options))
    await daemon.begin()
    engine = daemon.balancer.engine
    mistakes = []
    complain = lambda where, error: mistakes.append(f"{where}: {error!r}")
    control = ControlSocket(AsyncMock(return_value=daemon.backend), complain)
    await load_server()
    control.open(sys.argv[2])
    await asyncio.sleep(1)
    with selector.calls:
        await asyncio.to_thread(sys.stdin.readline)
    found = {"longest": selector.longest_turn, "mistakes": mistakes, "failed": engine.statistics.failed,
             "unknown": engine.statistics.unknown, "cut_off": control.server.limiter.aborted,
             "late": engine.statistics.late.counts}
    print(json.dumps(found), flush=True)
    await control.close()
    await daemon.end()

selector = CountingSelector()
with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(selector)) as runner:
    runner.run(main())
"""


def configuration(port: int) -> str:
    servers = "".join(
        f" real_server 127.0.0.{number} {port} {{\n  TCP_CHECK {{\n   delay_loop 0.1\n   warmup 0.1\n"
        "   connect_timeout 5\n  }\n }\n"
        for number in range(1, 21)
    )
    return f"virtual_server 10.0.0.1 80 {{\n lb_algo rr\n lb_kind NAT\n protocol TCP\n{servers}}}\n"


class Hostile:
    """Threads that do ill until they are told to stop."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.stop = threading.Event()
        kinds = (self.silent, self.slow, self.garbage, self.deaf, self.greedy)
        self.threads = [
            threading.Thread(target=self.again, args=(kinds[number % len(kinds)],))
            for number in range(CLIENTS)
        ]

    def __enter__(self) -> None:
        threading.stack_size(256 * 1024)
        for thread in self.threads:
            thread.start()

    def __exit__(self, *_: object) -> None:
        self.stop.set()
        for thread in self.threads:
            thread.join()

    def again(self, ill: Callable[[socket.socket], None]) -> None:
        while not self.stop.is_set():
            with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as channel:
                channel.settimeout(1.0)
                channel.connect(self.path)
                ill(channel)
            self.stop.wait(0.5)

    def silent(self, channel: socket.socket) -> None:
        """Connects, and no more."""
        self.stop.wait(5)

    def slow(self, channel: socket.socket) -> None:
        """One letter at a time."""
        for letter in b"GET /v1/status HTTP/1.1\r\nHost: x\r\nX: " + b"a" * 1000:
            channel.send(bytes([letter]))
            if self.stop.wait(0.2):
                return

    def garbage(self, channel: socket.socket) -> None:
        channel.sendall(b"\0\xff garbage \r\n" * 5000)

    def deaf(self, channel: socket.socket) -> None:
        """Asks for much, and does not read."""
        channel.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2048)
        channel.sendall(b"GET /v1/snapshot HTTP/1.1\r\nHost: x\r\n\r\n" * 20)
        self.stop.wait(5)

    def greedy(self, channel: socket.socket) -> None:
        """Asks for everything, and goes."""
        channel.sendall(b"GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        channel.recv(100)


def started(client: Client) -> int:
    """How many probes have begun, as a well-behaved client learns between all the others."""
    deadline = time.monotonic() + PATIENCE
    while True:
        try:
            return int(client.get("/v1/snapshot")["probes"]["started"])
        except (NotAnswered, RequestRejected):
            assert time.monotonic() < deadline
            time.sleep(0.1)


@contextlib.contextmanager
def daemon(tmp_path: Path) -> Iterator[tuple[subprocess.Popen[str], str]]:
    with socket.create_server(("", 0), backlog=4096) as listening:
        config, path = tmp_path / "lb.conf", str(tmp_path / "control.sock")
        config.write_text(configuration(listening.getsockname()[1]))
        accepting = threading.Thread(target=accept_all, args=(listening,), daemon=True)
        accepting.start()
        command = [sys.executable, "-c", PROGRAM, str(config), path]
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=TESTS
        ) as child:
            try:
                yield child, path
            finally:
                child.kill()
        listening.shutdown(socket.SHUT_RDWR)


def accept_all(listening: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while True:
            listening.accept()[0].close()


def run_among_clients(directory: Path) -> dict[str, Any]:
    with daemon(directory) as (child, path):
        client = Client(path, timeout=10.0)
        before = started(client)
        with Hostile(path):
            while started(client) < before + PROBES:
                time.sleep(0.2)
        out, _ = child.communicate("end\n", timeout=PATIENCE)
    return dict(json.loads(out))


@pytest.mark.release  # too long for CI
@pytest.mark.slow
def test_checks_do_not_notice(tmp_path: Path) -> None:
    found = run_among_clients(tmp_path)
    assert found["mistakes"] == []
    assert (found["failed"], found["unknown"]) == (0, 0)
    assert found["cut_off"] > 0  # slow clients, and idle ones that made room
    assert found["longest"] <= TURN_LIMIT

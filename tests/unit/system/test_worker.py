"""Workers: messages both ways, the log, the restart after a crash, the end with the main process."""

from __future__ import annotations

import asyncio
import enum
import os
import pickle
import signal
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from structlog.testing import capture_logs

from keepalive_py.checkers.operations import Source
from keepalive_py.config.blocks.check import ServicePath
from keepalive_py.net import Endpoint, Family
from keepalive_py.python_checks import supervisor
from keepalive_py.python_checks.messages import RunsAs, Setup
from keepalive_py.system import subprocesses, worker
from keepalive_py.system.worker import WorkerProcess

ECHO = """
import sys
from keepalive_py.system import log
from keepalive_py.system.worker import run_worker

async def serve(channel, messages):
    while (message := await messages.get()) is not None:
        if message == "stop":
            log.info("worker stops")
            return
        channel.send(["echo", message])

sys.exit(run_worker(serve))
"""


async def wait_for(condition: Callable[[], Any]) -> None:
    for _ in range(2000):
        if condition():
            return
        await asyncio.sleep(0.01)
    raise AssertionError("not within 20 s")


@pytest.fixture(autouse=True)
def echo_module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "echo_worker.py").write_text(ECHO)
    monkeypatch.setattr(
        subprocesses, "PACKAGE_PARENT", f"{tmp_path}{os.pathsep}{subprocesses.PACKAGE_PARENT}"
    )


@pytest.mark.slow
async def test_messages_and_log_lines_arrive_and_a_crash_is_repaired() -> None:
    received: list[Any] = []
    value = Endpoint(ip_address("192.0.2.1"), 80)
    echo = WorkerProcess("Echo", "echo_worker", received.append, lambda: echo.send((value, Family.INET6)))
    with capture_logs() as lines:
        await echo.start()
        await wait_for(lambda: received)
        assert received == [["echo", (value, Family.INET6)]]
        assert echo.pid is not None
        for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGRTMIN + 2):  # meant for the main process
            os.kill(echo.pid, number)
        echo.send("alive")
        await wait_for(lambda: len(received) == 2)
        assert received.pop() == ["echo", "alive"]
        assert echo.restarts == 0
        os.kill(echo.pid, signal.SIGKILL)
        await wait_for(lambda: len(received) == 2)
        assert received[1] == received[0]
        assert echo.restarts == 1
        echo.send("x" * 1_000_000)
        echo.send("stop")
        await echo.stop()
    assert len(received[2][1]) == 1_000_000
    assert (lines[0]["event"], lines[0]["problem"]) == (
        "Echo ended (Killed): starting it again now",
        "process_failing",
    )
    assert lines[-1]["event"] == "worker stops"


@pytest.mark.slow
async def test_a_first_start_that_fails_is_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    received: list[Any] = []
    echo = WorkerProcess("Echo", "echo_worker", received.append, lambda: echo.send(1))
    with monkeypatch.context() as patch, capture_logs() as lines:
        patch.setattr("sys.executable", "/missing")
        await echo.start()
    assert lines[0]["event"] == "Cannot start Echo: No such file or directory; retrying"
    await wait_for(lambda: received)
    echo.send("stop")
    await echo.stop()


@dataclass(frozen=True)
class Value:
    number: int


class Colour(enum.Enum):
    RED = "red"


class Attack:
    def __reduce__(self) -> Any:
        return os.getcwd, ()


def test_only_values_are_accepted() -> None:
    messages: list[Any] = []
    channel = worker.Channel(messages.append, lambda: None)
    for sent in (Value(1), Colour.RED, {"a": frozenset({1})}):
        channel.data_received(worker.encode(sent))
    assert messages == [Value(1), Colour.RED, {"a": frozenset({1})}]
    with capture_logs() as lines:
        channel.data_received(worker.encode(Attack()))
    assert len(messages) == 3
    assert "is not a value" in lines[0]["event"]
    assert pickle.loads(pickle.dumps(Attack())) == os.getcwd()  # without the check it would be called


@pytest.mark.slow
async def test_a_start_that_raises_any_exception_is_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    failures = [MemoryError(), RuntimeError("can't start new thread")]

    def start_python(*arguments: Any, **options: Any) -> Any:
        if failures:
            raise failures.pop()
        return subprocesses.start_python(*arguments, **options)

    monkeypatch.setattr(worker, "start_python", start_python)
    received: list[Any] = []
    echo = WorkerProcess("Echo", "echo_worker", received.append, lambda: echo.send("hello"))
    await echo.start()
    await wait_for(lambda: received)
    echo.send("stop")
    await echo.stop()
    assert received == [["echo", "hello"]]


def test_the_path_of_a_check_reaches_a_worker():
    source = Source(path=ServicePath(ip_address("192.0.2.1"), None))  # a named tuple
    assert worker._loads(worker._dumps(source)) == source


@pytest.mark.parametrize("module", ["planted", "keepalive_py.__main__"])
def test_a_message_cannot_have_a_module_imported(module, tmp_path, monkeypatch):
    (tmp_path / "planted.py").write_text("raise SystemError('imported')")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, module, raising=False)
    with pytest.raises(pickle.UnpicklingError, match="not a value"):
        worker._loads(f"c{module}\nname\n.".encode())
    assert module not in sys.modules


async def test_a_worker_of_python_checks_keeps_the_start_time_that_ends_its_back_off(monkeypatch):
    monkeypatch.setattr(supervisor.Supervisor, "start", AsyncMock())
    setup = Setup(RunsAs(os.getuid(), os.getgid()), (), {}, (), {}, None, shows_output=False)
    checks = supervisor.Supervisor("test", setup, lambda: None)
    checks._started_at = started_at = time.monotonic()  # as its base class does before `on_start`
    checks.on_start()
    checks._stop_import_timer()
    assert checks._started_at == started_at

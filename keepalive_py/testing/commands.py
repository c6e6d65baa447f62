"""Run the commands of `keepalive-ctl` in the time of the event loop.

A command blocks, so it needs a thread. The thread and the loop take turns, and never run together: whenever
the command sleeps or awaits a reply, the loop goes on until that wait is over. So virtual time passes only
during such waits, and several commands run in a reproducible order.
"""

from __future__ import annotations

import argparse
import asyncio
import io
import socket
import sys
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from keepalive_py.cli import ctl
from keepalive_py.system import waits
from keepalive_py.testing.sandbox import Sandbox, inside

__all__ = ["CommandResult", "run_command"]

FILE_OPTIONS: Final = ("file", "use_file", "extra_file", "template", "values", "into", "target")


@dataclass(frozen=True)
class CommandResult:
    """The exit status of a command, and what it has printed."""

    status: int
    stdout: str
    stderr: str


async def run_command(
    words: Sequence[str], control: str, sandbox: Sandbox, own_path: Callable[[str], str]
) -> CommandResult:
    """Run a command on the daemon with the socket `control`. A cancellation reaches it as Ctrl-C does.

    `own_path` returns the node's file for a path in /etc/keepalived, and any other path as it is.
    """

    def use_own_files(arguments: argparse.Namespace) -> None:
        for option in FILE_OPTIONS:
            if isinstance(value := getattr(arguments, option, None), str):
                setattr(arguments, option, own_path(value))

    name = "".join(ctl.command_words(words)[:1])
    if name in ctl.HOST_COMMANDS:
        raise ValueError(f"`{name}` works on the real host, so the test kit does not run it")
    command = _Command(["--control", control, *words], sandbox, use_own_files)
    try:
        while command.take_turn():
            await command.wait()
    except asyncio.CancelledError:
        command.error = KeyboardInterrupt
        while command.take_turn():
            continue
        raise
    return command.result()


class _Command(waits.Waiter):
    """A command in its thread. The methods of `Waiter` run there, and the others in the loop's thread."""

    def __init__(self, words: Sequence[str], sandbox: Sandbox, adapt: ctl.Adapt) -> None:
        self._adapt = adapt
        self.error: type[BaseException] | None = None  # raised in the command when its wait ends
        self._loop = asyncio.get_running_loop()
        self._outputs = [io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True) for _ in range(2)]
        self._streams: tuple[Any, ...] = (io.StringIO(), *self._outputs)
        self._status: int | None = None
        self._seconds: float | None = None  # the limit of the present wait
        self._channel: socket.socket | None = None  # on which the command awaits data
        self._command_may_run = threading.Semaphore(0)
        self._loop_may_run = threading.Semaphore(0)
        threading.Thread(target=self._run, args=(words, sandbox), name="command", daemon=True).start()

    def take_turn(self) -> bool:
        """Let the command run with its own standard streams. Return True if it waits, False at its end."""
        streams = sys.stdin, sys.stdout, sys.stderr
        sys.stdin, sys.stdout, sys.stderr = self._streams
        try:
            self._command_may_run.release()
            self._loop_may_run.acquire()
            self._streams = sys.stdin, sys.stdout, sys.stderr
        finally:
            sys.stdin, sys.stdout, sys.stderr = streams
        return self._status is None

    async def wait(self) -> None:
        self.error = None
        if self._channel is None:
            await asyncio.sleep(self._seconds or 0)
            return
        is_readable = asyncio.Event()
        self._loop.add_reader(self._channel, is_readable.set)
        try:
            async with asyncio.timeout(self._seconds):
                await is_readable.wait()
        except TimeoutError:
            self.error = TimeoutError
        finally:
            self._loop.remove_reader(self._channel)

    def result(self) -> CommandResult:
        assert self._status is not None
        stdout, stderr = (each.buffer.getvalue().decode(errors="replace") for each in self._outputs)
        return CommandResult(self._status, stdout, stderr)

    def _run(self, words: Sequence[str], sandbox: Sandbox) -> None:
        self._command_may_run.acquire()
        waits.waiter.set(self)
        status = ctl.EXIT_INTERNAL
        try:
            with inside(sandbox):
                status = ctl.main(words, self._adapt)
        except SystemExit as end:  # from argparse
            status = int(end.code or 0)
        finally:
            self._status = status
            self._loop_may_run.release()

    def monotonic(self) -> float:
        return self._loop.time()

    def sleep(self, seconds: float) -> None:
        self._hand_over(None, seconds)

    def before_read(self, channel: socket.socket) -> None:
        self._hand_over(channel, channel.gettimeout())

    def _hand_over(self, channel: socket.socket | None, seconds: float | None) -> None:
        self._channel = channel
        self._seconds = seconds
        self._loop_may_run.release()
        self._command_may_run.acquire()
        if self.error is not None:
            raise self.error

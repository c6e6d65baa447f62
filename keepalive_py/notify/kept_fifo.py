"""Keep a notify FIFO open and its script running, and report a problem while that fails.

The script (`notify_fifo_script`) is the FIFO's reader. It may exit and leave a child in the background that
reads on. `Notifier` has one `KeptFifo` for each configured FIFO.

All recovery goes through `repair`, which runs:

- at the start and at each reload;
- READ_TIME after the last write, or after the script has ended successfully;
- again and again while a problem lasts.

Under the name keepalived, a reload calls `restart_script`, because some scripts read their own settings
only at their start.

`disk` runs the work on a path in a thread, in order, because a file system can hang. `disk.call` and a job's
`wait` block only briefly. If the work is not done by then, `disk.call` and `result` raise DiskStalled.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import signal
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

from keepalive_py.config.model import NotifyFifo
from keepalive_py.config.schema.value_types import Script
from keepalive_py.notify.fifo import Fifo, FifoError
from keepalive_py.notify.script_needs import with_rights_remedy
from keepalive_py.notify.scripts import Launch, LaunchFailed, Running
from keepalive_py.problem import Problem
from keepalive_py.system import disk, log
from keepalive_py.system.conditions import Condition
from keepalive_py.system.tasks import start_task

READ_TIME: Final = 2.0  # s from the last write until the FIFO is examined
STABLE_TIME: Final = 5.0  # s after which a script that was started again counts as running
HANDLING_TIME: Final = 1.0  # s that a script gets for the last line before a reload ends it
END_TIME: Final = 1.0  # s from SIGTERM to SIGKILL at a reload or stop
REPETITION_PAUSE: Final = 600.0  # s between two calls of `on_replaced`


async def _kill_unless_ended(reader: Running | None, has_ended: asyncio.Event) -> None:
    if reader is not None:
        try:
            await asyncio.wait_for(has_ended.wait(), END_TIME)
        except TimeoutError:
            reader.kill(signal.SIGKILL)


def _has_running_subshell(script: Script, path: str) -> bool:
    """Return whether a subshell of the script is running, which has the script's own command line.

    Looking for a process that has the FIFO open is not enough: a subshell that opens the FIFO for each line
    has it closed while it works on that line.
    """
    words = os.fsencode("\0".join((*script.argv, path, "")))
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError), open(f"/proc/{pid}/cmdline", "rb") as file:
            if file.read().endswith(words):
                return True
    return False


class KeptFifo:
    """A FIFO that is opened again, and whose script is started again, whenever that is needed.

    `open_fifo` raises FifoError. `refusal_reason` returns why a script must not be started again, or "": its
    file may have changed since the configuration was checked. `on_replaced` is called when a repair has
    replaced a script that has failed or has lost its FIFO, but at most once in REPETITION_PAUSE.
    """

    def __init__(
        self,
        settings: NotifyFifo,
        open_fifo: Callable[[], Fifo],
        launch: Launch,
        refusal_reason: Callable[[Script], str],
        on_replaced: Callable[[], None] = lambda: None,
    ) -> None:
        self.fifo: Fifo | None = None
        self.lost = 0  # lines
        self._path = settings.path
        self._script = settings.script
        self._open_fifo = open_fifo
        self._launch = launch
        self._refusal_reason = refusal_reason
        self._on_replaced = on_replaced
        self._has_unread_repetition = False  # what `on_replaced` has written may still be in the FIFO
        self._repeated_at = -math.inf
        self._opening: disk.Job[Fifo] | None = None  # an attempt to open it that a stalled disk has delayed
        self._reader: Running | None = None  # the script, while it runs
        self._last_reader: Running | None = None  # the last run, which may have left a child that reads
        self._timer: asyncio.TimerHandle | None = None
        self._handled_at = 0.0  # when a reader has had time for the last line
        self._restart: asyncio.Task[None] | None = None  # while the script is being replaced
        self._held: list[str] = []  # the lines for the script that follows
        self._reader_has_ended = asyncio.Event()
        self._condition = Condition()
        self.repair(is_vetted=True)

    def restart_script(self) -> None:
        """Replace the FIFO and its script, as keepalived does at a reload. New lines wait meanwhile."""
        if self._restart is None:
            self._restart = start_task(self._replace_fifo(), "the restart of a notify FIFO's script")

    async def wait_for_reader(self, timeout: float) -> None:
        """At a stop, let a script that is being replaced get its lines."""
        if self._restart is not None:
            await self._restart
            await asyncio.sleep(timeout)

    async def _replace_fifo(self) -> None:
        try:
            await asyncio.sleep(self._handled_at - asyncio.get_running_loop().time())
            reader, has_ended = self._reader, self._reader_has_ended
            if self.fifo is not None:
                self._held[:0] = self.fifo.take_unread()
            self._close_fifo()  # The script gets SIGTERM, and a reader that it has left the end of the file.
            await _kill_unless_ended(reader, has_ended)
        finally:
            self._restart = None
        self.repair(is_vetted=True)
        lines, self._held = self._held, []
        for line in lines:
            self.write(line)

    def write(self, line: str) -> None:
        if self._restart is not None:
            self._held.append(line)
            return
        self._handled_at = asyncio.get_running_loop().time() + HANDLING_TIME
        if self.fifo is None:
            self.lost += 1
            return
        try:
            self.fifo.write(line)
        except FifoError as error:
            self.lost += 1
            self._report_and_retry(
                "fifo_full", "lines are lost", str(error), "start the program that reads it"
            )
        self._repair_later()

    def _repair_later(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(READ_TIME, self.repair)

    def repair(self, *, is_vetted: bool = False) -> None:
        """Open the FIFO and start its script, as far as that is needed.

        `is_vetted` means that the script has just passed script security, and need not be checked again.

        A FIFO that was removed is created again, since no reader could open it.
        """
        if self._restart is not None:
            return
        try:
            self._repair(is_vetted=is_vetted)
        except disk.DiskStalled as error:
            text = f"{error.filename}: {error.strerror}"
            self._report_and_retry(
                "fifo_unusable", "the notify FIFO cannot be examined", text, "fix the disk"
            )

    def _open(self) -> Fifo:
        """Open the FIFO. Raises FifoError, DiskStalled. After a stall the next call gets the late result."""
        if self._opening is None:
            self._opening = disk.start(self._path, self._open_fifo)
        job = self._opening
        if job.wait():
            self._opening = None
        return job.result()

    def _repair(self, *, is_vetted: bool) -> None:
        if self.fifo is not None and not disk.call(self._path, self.fifo.is_present):
            self._close_fifo()
        try:
            self.fifo = self.fifo or self._open()
        except FifoError as error:
            remedy = f"create the directory of {self._path}, or correct the path or the user"
            self._report_and_retry("fifo_unusable", "the notify FIFO is not open", str(error), remedy)
            return
        self._condition.clear(kind="fifo_unusable")
        is_drained = not self.fifo.has_unread()
        if is_drained:
            self._has_unread_repetition = False
            self._condition.clear(kind="fifo_full")
            self._condition.clear(kind="fifo_unread")
        if self._script is not None and self._reader is None:
            self._replace_reader(self._script, self.fifo, is_drained=is_drained, is_vetted=is_vetted)
        self._condition.retry(self.repair)  # after a back-off, and only if a problem remains

    def _replace_reader(self, script: Script, fifo: Fifo, *, is_drained: bool, is_vetted: bool) -> None:
        """Start the script if the FIFO needs a reader. `is_drained` means that no lines are waiting in it.

        After an earlier run of the script has ended:

        - If it has left a reader behind, nothing is started: two readers would handle the lines in any order.
        - If it has succeeded, it is started again only when lines are waiting.
        - If it has failed, it is started again.
        """
        if self._last_reader is not None:
            if disk.call(self._path, fifo.has_other_reader) or _has_running_subshell(script, self._path):
                self._condition.clear(kind="fifo_script_ended")
                if not is_drained:
                    text = f"{script.program} has ended, and what it has started leaves lines unread"
                    remedy = "make the reader faster, or end it; the daemon then starts the script again"
                    self._report_and_retry(
                        "fifo_unread", "the reader of the notify FIFO is behind", text, remedy
                    )
                return
            if not self._last_reader.failure:
                if is_drained:
                    return
                self._report_missing_reader(f"{script.program} has ended, and lines stay unread")
        has_succeeded = self._last_reader is not None and not self._last_reader.failure
        self._start_reader(script, is_vetted=is_vetted)
        # A script that ends by itself would be kept busy for ever, and one that never reads would get a full
        # FIFO. A start or reload (`is_vetted`) writes the states anyway.
        if self._reader is not None and not (is_vetted or has_succeeded or self._has_unread_repetition):
            self._repeat_states()

    def _repeat_states(self) -> None:
        """A state may be what the script fails at. Without the pause, it would act on it again and again."""
        now = asyncio.get_running_loop().time()
        if now >= self._repeated_at + REPETITION_PAUSE:
            self._repeated_at = now
            self._has_unread_repetition = True
            self._on_replaced()

    def _start_reader(self, script: Script, *, is_vetted: bool) -> None:
        """Start the script, with the path of the FIFO as last argument."""
        has_ended = self._reader_has_ended = asyncio.Event()

        def on_exit() -> None:
            has_ended.set()
            # Only the end of the present reader counts, not that of one that `_close_fifo` has killed.
            if reader is None or reader is not self._reader:
                return
            self._reader = None
            self._last_reader = reader
            text = f"notify fifo script of {self._path} terminated"
            if reader.failure:
                self._report_missing_reader(f"{text}: {script.program}: {reader.failure}")
            else:
                log.frequent_event(text)
                self._repair_later()

        # `on_exit` reads this variable, which gets its value only when `_launch` has returned.
        reader = None
        try:
            if not is_vetted:
                refusal = disk.call(script.argv[0], partial(self._refusal_reason, script))
                if refusal:
                    raise LaunchFailed(refusal)
            reader = self._launch(replace(script, argv=(*script.argv, self._path)), on_exit)
            self._reader = reader
        except LaunchFailed as failure:
            self._report_missing_reader(f"Call of script {script.program} failed: {failure}")
        else:
            # An earlier failure stays a problem until the new process has lasted for STABLE_TIME.
            for problem in self._condition.problems:
                if problem.kind == "fifo_script_ended":
                    self._condition.report(problem, lasts=STABLE_TIME)

    def _report_missing_reader(self, text: str) -> None:
        remedy = with_rights_remedy("fix the script; the daemon starts it again")
        self._report_and_retry(
            "fifo_script_ended", "the script of the notify FIFO does not run", text, remedy
        )

    def _report_and_retry(self, kind: str, what: str, text: str, remedy: str) -> None:
        self._condition.report(Problem(kind, what, self._path, text, remedy), text)
        self._condition.retry(self.repair)

    def _close_fifo(self) -> None:
        reader = self._reader
        self._reader = None
        self._last_reader = None
        if reader is not None:
            reader.kill(signal.SIGTERM)
        if self.fifo is not None:
            disk.start(self._path, self.fifo.close).wait()
            self.fifo = None

    async def end(self) -> None:
        """Close the FIFO, and kill a script that ignores SIGTERM. It would outlive the daemon."""
        reader, has_ended = self._reader, self._reader_has_ended
        self.close()
        await _kill_unless_ended(reader, has_ended)

    def close(self) -> None:
        if self._restart is not None:
            self._restart.cancel()
        if self._timer is not None:
            self._timer.cancel()
        self._condition.forget()
        self._close_fifo()
        job = self._opening
        # An attempt to open the FIFO cannot be cancelled once it has begun, so close its result afterwards.
        if job is not None and not job.withdraw():
            disk.start(self._path, lambda: job.result().close())

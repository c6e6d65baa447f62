"""Play one change, and evaluate it by the real clients."""

from __future__ import annotations

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from lab.rollouts.changes import NODES, Change
from lab.rollouts.site import CONNECT_TIMEOUT, Site

HARM_TIME = 3.0  # s after which a harmful file shows on all nodes, with the retries of its health checks


@dataclass(frozen=True)
class Outcome:
    """The result of one rollout.

    `nodes` have tried the change. `failing_time` runs from the first failed request to the last."""

    change: Change
    nodes: int
    is_complete: bool
    keeps_edit: bool
    failing_time: float
    message: str

    @property
    def is_right(self) -> bool:
        if self.change.is_harmful:
            return self.nodes <= 1 and not self.is_complete and self.keeps_edit
        return self.is_complete

    def __str__(self) -> str:
        beside = ", beside a failing server" if self.change.failure else ""
        result = "complete" if self.is_complete else f"stopped after {self.nodes} node(s)"
        clients = f"clients failed for {self.failing_time:.1f} s"
        return f"{self.change.name}{beside}: {result}, {clients}. {self.message}".strip()


def roll_out(site: Site, change: Change) -> Outcome:
    """Publish the change. Afterwards the site runs the file that the next change begins with, and clients are
    served; otherwise it raises LabError."""
    trials_before = site.count_trials()
    site.write(change.first, change.after)
    began = time.monotonic()
    with ThreadPoolExecutor(1) as operator, contextlib.ExitStack() as failures:
        command = operator.submit(site.ctl, change.first, "cluster", "config", "put")
        if change.failure is not None:
            time.sleep(change.failure.delay)
            failures.enter_context(site.failing(change.failure))
        result = command.result()
    is_complete = result.returncode == 0
    nodes = sum(count > trials_before[number] for number, count in site.count_trials().items())
    keeps_edit = site.daemons[change.first].config.read_text() == site.text_of(change.after)
    wanted = change.before if change.is_harmful else change.after
    if is_complete == change.is_harmful:
        _reload_all(site, change, is_undo=change.is_harmful)
        site.ctl(change.first, "cluster", "config", "put", "--force", "--at-once")
    site.wait_served(wanted)
    time.sleep(CONNECT_TIMEOUT if change.is_harmful else 0)  # the last failed requests are counted by then
    failed_at = [at for at in site.failed_at if at >= began]
    failing_time = max(failed_at) - min(failed_at) if failed_at else 0.0
    message = " ".join(result.stderr.split())  # in one line, wherever the command has wrapped it
    return Outcome(change, nodes, is_complete, keeps_edit, failing_time, message)


def harms_clients(site: Site, change: Change) -> bool:
    """The control: give the change to all nodes without a trial, and ask the clients of today's services."""
    _reload_all(site, change, is_undo=False)
    if not change.is_harmful:
        site.wait_served(change.after)
        return False
    time.sleep(HARM_TIME)
    is_served = site.is_served(change.before)
    _reload_all(site, change, is_undo=True)
    site.wait_served(change.before)
    return not is_served


def _reload_all(site: Site, change: Change, *, is_undo: bool) -> None:
    for number in NODES:
        site.write(number, change.before if is_undo else change.after)
    with ThreadPoolExecutor(len(NODES)) as operators:
        list(operators.map(lambda number: site.ctl(number, "reload", "--preview"), NODES))  # not published
        for result in operators.map(lambda number: site.ctl(number, "reload", "--confirm"), NODES):
            result.check_returncode()

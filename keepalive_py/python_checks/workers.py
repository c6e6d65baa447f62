"""The workers that a configuration needs: one for each user, replaced by each reload.

A check that has blocked, crashed or exhausted its worker would do so again. It moves to a second worker of
its user, which runs one check at a time, until it has behaved for some runs. If that happens to several
servers of one function, its other servers are likely to follow, so they move to a third.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Final

from keepalive_py.checkers.called.common import CalledCheck, Function, RunsAs
from keepalive_py.checkers.operations import Call
from keepalive_py.config.language.diagnostics import Diagnostic, Severity
from keepalive_py.config.model import Config
from keepalive_py.dataclasses import dataclass
from keepalive_py.health.verdict import Reason, Unknown, Verdict
from keepalive_py.probing import Engine
from keepalive_py.problem import Problem
from keepalive_py.python_checks.libraries import search_path
from keepalive_py.python_checks.messages import MAX_RUNNING, Run, Setup
from keepalive_py.python_checks.supervisor import Supervisor, Ticket
from keepalive_py.system import log
from keepalive_py.system.subprocesses import script_environment

__all__ = ["Workers"]

PROBATION_RUNS: Final = 10
TRIAL_TIME: Final = 60.0  # s for which the workers of a reload wait for it; something else may refuse it
CLOSE_TIMEOUT: Final = 1.0  # s for the last runs at a stop

Needs = dict[RunsAs, dict[Function, CalledCheck]]  # with the first check of each function
Retire = Callable[[Supervisor], None]


def checks_of(config: Config) -> Iterator[CalledCheck]:
    servers = (server for service in config.virtual_servers for server in service.real_servers)
    return (check for server in servers for check in server.checks if isinstance(check, CalledCheck))


def needs_of(config: Config) -> Needs:
    needs: Needs = {}
    for check in checks_of(config):
        if check.runs_as is not None:
            needs.setdefault(check.runs_as, {}).setdefault(check.function(), check)
    return needs


class UserWorkers:
    """`suspects` has the runs for which each isolated check still has to behave, by its key."""

    def __init__(self, setup: Setup, retire: Retire) -> None:
        self.functions = frozenset(setup.functions)
        self.suspects: dict[int, int] = {}
        self.shared = Supervisor(
            f"Python check worker of {setup.runs_as}", setup, MAX_RUNNING, self._on_conduct
        )
        self._suspects_of: dict[Function, set[int]] = {}
        self._isolating: dict[int, Supervisor] = {}  # by their runs at a time
        self._retire = retire

    def submit(self, ticket: Ticket) -> None:
        """Raises OSError."""
        function, worker = ticket.run.function, self.shared
        if ticket.key in self.suspects:
            self._suspects_of.setdefault(function, set()).add(ticket.key)
            worker = self._isolate(1)
        elif len(self._suspects_of.get(function, ())) > 1:
            worker = self._isolate(MAX_RUNNING)
        worker.submit(ticket)

    def _isolate(self, limit: int) -> Supervisor:
        if limit not in self._isolating:
            title = f"Isolating check worker of {self.shared.setup.runs_as}"
            self._isolating[limit] = Supervisor(title, self.shared.setup, limit, self._on_conduct)
            self._isolating[limit].errors.update(self.shared.errors)
        return self._isolating[limit]

    def _on_conduct(self, key: int, has_disturbed: bool) -> None:
        if has_disturbed:
            self.suspects[key] = PROBATION_RUNS
        elif self.suspects.get(key, 0) > 1:
            self.suspects[key] -= 1
        elif key in self.suspects:
            self.release({key})

    def release(self, keys: set[int]) -> None:
        """Let suspects return to the shared worker."""
        self.suspects = {key: runs for key, runs in self.suspects.items() if key not in keys}
        for suspects in self._suspects_of.values():
            suspects -= keys
        while self._isolating and not self.suspects:
            self._retire(self._isolating.popitem()[1])

    def retire(self) -> list[Ticket]:
        """End the workers, and return the runs that have not begun."""
        waiting: list[Ticket] = []
        for worker in (self.shared, *self._isolating.values()):
            waiting += worker.waiting
            worker.waiting.clear()
            self._retire(worker)
        self._isolating.clear()
        return waiting


@dataclass(slots=True)
class Trial:
    """The workers of a configuration that may run next."""

    config: Config
    users: dict[RunsAs, UserWorkers]


class Workers:
    """Performs the engine's calls. With `shows_output`, what the functions print goes to standard error."""

    def __init__(self, engine: Engine, *, shows_output: bool = False) -> None:
        self._engine = engine
        self._shows_output = shows_output
        self._users: dict[RunsAs, UserWorkers] = {}
        self._former: list[tuple[RunsAs, UserWorkers]] = []  # they serve the checks that a reload removes
        self._trial: Trial | None = None
        self._trial_timer: asyncio.TimerHandle | None = None
        self._retiring: set[asyncio.Task[None]] = set()
        engine.start_call = self._start_call

    # Configurations.

    async def try_out(self, config: Config) -> str:
        """Import the functions in new workers. Return why one cannot be used, unless that is so already."""
        self._end_trial()
        needs = needs_of(config)
        users: dict[RunsAs, UserWorkers] = {}
        self._trial = Trial(config, users)
        try:
            users.update((user, self._create(user, needs, config)) for user in needs)
        except OSError as error:
            self._end_trial()
            return f"cannot start a worker for Python checks: {error.strerror}"
        for user, workers in users.items():
            await workers.shared.imported.wait()
            known = self._users[user].shared.errors if user in self._users else {}
            errors = {each: text for each, text in workers.shared.errors.items() if known.get(each) != text}
            if errors or not workers.shared.is_ready:
                self._end_trial()
                function = next(iter(errors or workers.shared.errors or needs[user]))
                return _describe(
                    needs[user][function], workers.shared.errors.get(function, "no worker starts")
                )
        self._trial_timer = asyncio.get_running_loop().call_later(TRIAL_TIME, self._end_trial)
        return ""

    async def prepare(self, config: Config) -> None:
        """Use the workers of the trial. Without one, as for a change of a pool, keep those that suffice."""
        needs, kept = needs_of(config), self._users
        if self._trial is not None and self._trial.config is config:
            kept, self._trial = self._trial.users, None
        users = {
            user: kept[user]
            if user in kept and kept[user].functions >= functions.keys()
            else self._create(user, needs, config)
            for user, functions in needs.items()
        }
        self._former += [(user, each) for user, each in self._users.items() if users.get(user) is not each]
        self._users = users
        for workers in users.values():
            if workers.suspects:
                workers.release(workers.suspects.keys() - {Run.of(each).key() for each in checks_of(config)})

    async def wait_imported(self) -> None:
        for workers in self._users.values():
            await workers.shared.imported.wait()

    def retire_former(self) -> None:
        former, self._former = self._former, []
        for user, workers in former:
            for ticket in workers.retire():
                self._submit(user, ticket)

    async def close(self) -> None:
        self._end_trial()
        self._former += self._users.items()
        self._users = {}
        self.retire_former()
        if self._retiring:
            _, late = await asyncio.wait(self._retiring, timeout=CLOSE_TIMEOUT)
            for task in late:
                task.cancel()
            await asyncio.gather(*late, return_exceptions=True)

    def problems(self) -> Iterator[Problem]:
        for workers in self._users.values():
            if workers.suspects:
                yield Problem(
                    "check_isolated",
                    "Python checks have blocked, crashed or exhausted their worker, and run one at a time",
                    workers.shared.title,
                    f"{len(workers.suspects)} of them",
                    "see keepalive-ctl checks; move blocking calls to asyncio.to_thread",
                )

    def _create(self, user: RunsAs, needs: Needs, config: Config) -> UserWorkers:
        setup = Setup(
            user, tuple(needs[user]), {}, tuple(search_path()), script_environment(), config.ssl, -1,
            self._shows_output,
        )  # fmt: skip
        return UserWorkers(setup, self._retire)

    def _end_trial(self) -> None:
        if self._trial_timer is not None:
            self._trial_timer.cancel()
        trial, self._trial = self._trial, None
        if trial is not None:
            for workers in trial.users.values():
                workers.retire()

    def _retire(self, worker: Supervisor) -> None:
        task = asyncio.create_task(worker.retire())
        self._retiring.add(task)
        task.add_done_callback(self._retiring.discard)

    # Runs.

    def _start_call(self, call: Call, on_result: Callable[[Verdict], None]) -> Ticket:
        ticket = Ticket(Run.of(call.check), self._engine, on_result)
        self._submit(call.check.runs_as, ticket)
        return ticket

    def _submit(self, user: RunsAs, ticket: Ticket) -> None:
        for runs_as, workers in (*self._users.items(), *self._former):
            if runs_as == user and ticket.run.function in workers.functions:
                try:
                    return workers.submit(ticket)
                except OSError as error:
                    return ticket.finish(Unknown(Reason.LOCAL_ERROR, f"no worker: {error.strerror}"))
        return ticket.finish(Unknown(Reason.LOCAL_ERROR, "the check has no worker"))


def _describe(check: CalledCheck, error: str) -> str:
    summary = f"{check.KIND} {check.label()}".strip() + f" cannot run: {error}"
    return log.diagnostic_line(Diagnostic(Severity.ERROR, "check-cannot-run", summary, subject=check.where))

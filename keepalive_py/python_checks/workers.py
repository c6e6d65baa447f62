"""Start the worker processes that the Python checks of a configuration need, and give them their runs.

Each function has its own worker for each user. Only functions that share their globals also share a worker.

- A `Function` names what a check calls, as ORIGIN:NAME. The *origin* is a file or a module.
- `RunsAs` is the user of a worker.
- A `Supervisor` stands for one worker, and starts its process when it is created. Its event `imported` is set
  when the process is ready or has failed, and `errors` then has the functions that cannot be used.
- A `Ticket` is one requested run of a function, until its verdict.

A reload replaces all workers, in three steps:

1. `try_out` starts the new workers as a `Trial`, to see whether their imports work. The old workers still run
   the checks.
2. `prepare` makes the new workers the current ones.
3. `configure` ends the old workers, once the checks of the old configuration are gone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Final

from keepalive_py.checkers.called.common import CalledCheck, Function, RunsAs
from keepalive_py.checkers.operations import Call
from keepalive_py.config.language.diagnostics import Diagnostic, Severity
from keepalive_py.config.model import Config
from keepalive_py.health.verdict import Reason, Unknown, Verdict
from keepalive_py.probing import Engine
from keepalive_py.problem import Problem
from keepalive_py.python_checks.libraries import search_path
from keepalive_py.python_checks.messages import Run, Setup
from keepalive_py.python_checks.sharing import find_groups
from keepalive_py.python_checks.supervisor import Supervisor, Ticket
from keepalive_py.system import log
from keepalive_py.system.conditions import Condition
from keepalive_py.system.subprocesses import script_environment

__all__ = ["Workers"]

TRIAL_TIME: Final = 60.0  # s until the workers of a trial end unused, as when the reload is refused elsewhere
CLOSE_TIMEOUT: Final = 1.0  # s for the last runs at a stop
CANNOT_LOAD: Final = Problem(
    "check_cannot_run",
    "a check cannot be loaded, so a failure of its servers goes unnoticed",
    remedy="fix the cause; the daemon tries again",
)

Key = tuple[RunsAs, Function]
Needs = dict[Key, CalledCheck]  # the functions that a configuration needs, each with its first check
Assignment = dict[Key, Supervisor]  # the worker of each function


def checks_of(config: Config) -> Iterator[CalledCheck]:
    return (check for check in config.all_checks() if isinstance(check, CalledCheck))


def needs_of(config: Config) -> Needs:
    needs: Needs = {}
    for check in checks_of(config):
        if check.runs_as is not None:  # `vetting` sets it for the checks that may run
            needs.setdefault((check.runs_as, check.function()), check)
    return needs


def _by_origin(needs: Needs) -> dict[tuple[RunsAs, str], list[Function]]:
    """Return the functions of each user and file or module."""
    origins: dict[tuple[RunsAs, str], list[Function]] = {}
    for user, function in needs:
        origins.setdefault((user, function.name.rpartition(":")[0]), []).append(function)
    return origins


def _split_into_workers(
    user: RunsAs, origin: str, functions: list[Function], needs: Needs
) -> Iterator[tuple[tuple[Function, ...], str]]:
    """Yield each group of one origin's functions that share their globals, with a name for its worker."""
    names = {function: function.name.rpartition(":")[2] for function in functions}
    for group in find_groups(origin, set(names.values())):
        members = tuple(function for function in functions if names[function] in group)
        if members[0].is_ours:  # a built-in check, such as MYSQL_CHECK
            yield members, needs[user, members[0]].KIND
        else:
            yield members, f"{origin}:{','.join(sorted(group))}"


@dataclass(slots=True)
class Trial:
    """The workers of a configuration that may run next."""

    config: Config
    workers: Assignment


class Workers:
    """The workers of all Python checks. With `shows_output`, what the functions print goes to standard error.

    The constructor sets `engine.start_call`, so that the probing engine passes each run of such a check here.
    """

    def __init__(self, engine: Engine, *, shows_output: bool = False) -> None:
        self._engine = engine
        self._shows_output = shows_output
        self._workers: Assignment = {}
        # Until `configure` they serve the checks that a reload removes.
        self._previous_assignments: list[Assignment] = []
        # Not a lock: from `keep` until `pause` or `end` it repeats `_retry_imports`, and reports the problems
        # that this method returns. A worker whose imports fail at a restart calls `wake` for another attempt.
        self._imports = Condition()
        self._trial: Trial | None = None
        self._trial_timer: asyncio.TimerHandle | None = None
        self._retiring: set[asyncio.Task[None]] = set()
        engine.start_call = self._start_call

    # Configurations.

    async def try_out(self, config: Config) -> list[str]:
        """Import the functions in new workers, and return a text for each function that cannot be used.

        An error that the running worker has too is left out, so that it does not refuse the reload.
        """
        self._end_trial()
        needs = needs_of(config)
        self._trial = Trial(config, self._assign(needs, config, reusable={}))
        failures = []
        for key, worker in self._trial.workers.items():
            await worker.imported.wait()
            _, function = key
            error = worker.errors.get(function)
            previous_error = self._workers[key].errors.get(function) if key in self._workers else None
            has_new_error = error is not None and error != previous_error
            has_not_started = not worker.is_ready and not worker.errors
            if has_new_error or has_not_started:
                failures.append(_describe(needs[key], error or "no worker starts"))
        if failures:
            self._end_trial()
        else:
            self._trial_timer = asyncio.get_running_loop().call_later(TRIAL_TIME, self._end_trial)
        return failures

    async def prepare(self, config: Config) -> None:
        """Switch to the workers of the trial for this configuration.

        Without a trial, as after a change of a pool, the present workers stay, and missing ones are started.
        """
        await self._imports.pause()
        reusable = self._workers
        # The trial has seen the configuration before its pools were filled with servers. `filled_from` is
        # that original, if `config` is a filled copy.
        if self._trial is not None and self._trial.config is (config.filled_from or config):
            reusable = self._trial.workers
            self._trial = None
        self._previous_assignments.append(self._workers)
        self._workers = self._assign(needs_of(config), config, reusable)

    async def wait_imported(self) -> None:
        for worker in self._workers.values():
            await worker.imported.wait()

    async def configure(self) -> None:
        """End the workers of former configurations, and keep trying the imports that fail."""
        self._retire_previous()
        await self._imports.keep(self._retry_imports, CANNOT_LOAD, waits=False)

    def _retire_previous(self) -> None:
        previous = self._previous_assignments
        self._previous_assignments = []
        unused: set[Supervisor] = set()
        for workers in previous:
            unused.update(workers.values())
        for worker in unused - set(self._workers.values()):
            self._retire(worker)

    async def close(self) -> None:
        await self._imports.end()
        self._end_trial()
        self._previous_assignments.append(self._workers)
        self._workers = {}
        self._retire_previous()
        if self._retiring:
            _, late = await asyncio.wait(self._retiring, timeout=CLOSE_TIMEOUT)
            for task in late:
                task.cancel()
            await asyncio.gather(*late, return_exceptions=True)

    def _assign(self, needs: Needs, config: Config, reusable: Assignment) -> Assignment:
        """Return the worker of each function.

        The workers in `reusable` are reused for a file if they cover all its functions. Otherwise all
        functions of that file get new workers.
        """
        workers: Assignment = {}
        path = tuple(search_path())
        environment = script_environment()
        for (user, origin), functions in _by_origin(needs).items():
            if all((user, function) in reusable for function in functions):
                workers.update({(user, function): reusable[user, function] for function in functions})
                continue
            for members, name in _split_into_workers(user, origin, functions, needs):
                setup = Setup(
                    runs_as=user,
                    functions=members,
                    sources={},
                    search_path=path,
                    environment=environment,
                    ssl_files=config.ssl,
                    shows_output=self._shows_output,
                )
                worker = Supervisor(name, setup, self._imports.wake)
                workers.update(dict.fromkeys(((user, function) for function in members), worker))
        return workers

    async def _retry_imports(self) -> list[Problem]:
        """Replace each worker with import errors if a new one has fewer. Return the errors that remain."""
        await self.wait_imported()
        if self._imports.problems:  # the first call only reports errors; later calls retry
            for worker in {worker for worker in self._workers.values() if worker.errors}:
                if not worker.would_fail_again():
                    await self._try_replacement(worker)
        errors = set()
        for (_, function), worker in self._workers.items():
            if function in worker.errors:
                errors.add((worker.name, worker.errors[function]))
        return [replace(CANNOT_LOAD, where=name, evidence=error) for name, error in sorted(errors)]

    async def _try_replacement(self, worker: Supervisor) -> None:
        """Start a second worker for the same functions, and keep the one with fewer import errors."""
        # - `sources={}` makes it read the files anew.
        # - `forks=False` makes it begin without a process for each run.
        # - `accepted` has the files that the last reload imported; other code gets strict script security.
        #   None would mean a reload and skip that, so it becomes {}.
        setup = replace(worker.setup, sources={}, forks=False, accepted=worker.setup.accepted or {})
        candidate = Supervisor(worker.name, setup, self._imports.wake)
        unneeded = candidate
        try:
            await candidate.imported.wait()
            # A proper subset: some function works now, and none has begun to fail.
            if candidate.is_ready and candidate.errors.keys() < worker.errors.keys():
                self._workers = {
                    key: candidate if old is worker else old for key, old in self._workers.items()
                }
                unneeded = worker
            else:
                worker.note_attempt(candidate)  # updates its errors, and what `would_fail_again` goes by
        finally:
            self._retire(unneeded)

    def _end_trial(self) -> None:
        if self._trial_timer is not None:
            self._trial_timer.cancel()
        trial = self._trial
        self._trial = None
        if trial is not None:
            for worker in set(trial.workers.values()):
                self._retire(worker)

    def _retire(self, worker: Supervisor) -> None:
        """End a worker, and pass the runs that it has not begun on to its replacement."""
        waiting = worker.waiting
        worker.waiting = {}
        for ticket in waiting:
            self._submit(worker.setup.runs_as, ticket)
        task = asyncio.create_task(worker.retire())
        self._retiring.add(task)
        task.add_done_callback(self._retiring.discard)

    # Runs.

    def _start_call(self, call: Call, on_result: Callable[[Verdict], None]) -> Ticket:
        ticket = Ticket(Run.of(call.check), self._engine, on_result)
        self._submit(call.check.runs_as, ticket)
        return ticket

    def _submit(self, user: RunsAs, ticket: Ticket) -> None:
        for workers in (self._workers, *self._previous_assignments):
            worker = workers.get((user, ticket.run.function))
            if worker is not None:
                return worker.submit(ticket)
        return ticket.finish(Unknown(Reason.LOCAL_ERROR, "the check has no worker"))


def _describe(check: CalledCheck, error: str) -> str:
    summary = f"{check.KIND} {check.label()}".strip() + f" cannot run: {error}"
    return log.diagnostic_line(Diagnostic(Severity.ERROR, "check-cannot-run", summary, subject=check.where))

"""The functions of PYTHON_CHECK, called in the process of the test instead of a worker.

`run_function` lets a test call one function directly. `SimulatedPythonChecks` replaces the daemon's component
for these checks on the simulated host.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from keepalive_py.checkers.called.common import CalledCheck, Function, Option
from keepalive_py.checkers.called.python import PythonCheck
from keepalive_py.checkers.operations import ANYWHERE, Call
from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.config.reasons import Reason as ReloadReason
from keepalive_py.config.reasons import ReasonKind, reasons_of
from keepalive_py.config.secret import Secret
from keepalive_py.health.verdict import Reason, Unknown, Verdict
from keepalive_py.probing import Engine
from keepalive_py.python_checks.calling import call
from keepalive_py.python_checks.importing import CheckFunction, Importer, describe_import_error
from keepalive_py.python_checks.messages import Run
from keepalive_py.python_checks.supervisor import Ticket
from keepalive_py.python_checks.vetting import CannotRun, read_option
from keepalive_py.system.tasks import cancel_and_wait
from keepalive_py.testing.application import ApplicationServer, start_application
from keepalive_py.testing.backends import BackendChoice
from keepalive_py.testing.checkout import Checkout
from keepalive_py.testing.sandbox import Sandbox, inside
from keepalive_py.testing.servers import Server

__all__ = ["SimulatedPythonChecks", "run_function"]


async def run_function(
    function: CheckFunction,
    backend: BackendChoice,
    *,
    options: Mapping[str, str] | None = None,
    connect_timeout: float = 5.0,
) -> Verdict:
    """Return the verdict of one call of a PYTHON_CHECK function against a server or an application."""
    async with AsyncExitStack() as stack:
        if not isinstance(backend, Server):
            runner = await start_application(backend)
            stack.push_async_callback(runner.cleanup)
            assert runner.server is not None
            backend = ApplicationServer(runner.server, "application")
            stack.push_async_callback(backend.aclose)
            await backend.serve()
        pairs = tuple(Option(name, value) for name, value in (options or {}).items())
        # The function is passed itself, so it needs no name. ANYWHERE binds its sockets to no source.
        run = Run(Function(""), backend.address, backend.port, pairs, connect_timeout, ANYWHERE)
        return await call(function, run)


class _LoadedFunctions(NamedTuple):
    config: Config
    importer: Importer
    errors: list[str]  # why functions cannot run


class SimulatedPythonChecks(Component):
    """The component that runs PYTHON_CHECK functions in the test's event loop.

    Like a script, a function runs outside the sandbox. Each reload executes the function's file again. If
    `runs` is false, no file is imported: those that belong to the test are only checked for their syntax.
    """

    name = "python checks"

    def __init__(self, engine: Engine, sandbox: Sandbox, checkout: Checkout, *, runs: bool) -> None:
        self._engine = engine
        self._sandbox = sandbox
        self._checkout = checkout
        self._runs = runs
        self._errors: list[str] = []  # why functions of the running configuration cannot run
        # The cache of `_load_functions`, so that a reload executes the files once and not twice.
        self._last_load: _LoadedFunctions | None = None
        self._importer = Importer()
        self._tasks: set[asyncio.Task[None]] = set()
        # From now on the engine hands each call of a function to this component.
        engine.start_call = self._start_call

    async def review_reload(self, config: Config) -> list[ReloadReason]:
        """Return why functions cannot run, without the errors that the running configuration has too."""
        errors = self._load_functions(config).errors
        new_errors = [error for error in errors if error not in self._errors]
        return reasons_of(ReasonKind.HOST_LOSS, *new_errors)

    async def prepare(self, config: Config) -> None:
        # `filled_from` is the configuration as the files have it, before its pools got their servers.
        loaded = self._load_functions(config.filled_from or config)
        self._importer = loaded.importer
        self._errors = loaded.errors
        self._last_load = None

    def _load_functions(self, config: Config) -> _LoadedFunctions:
        if self._last_load is not None and self._last_load.config is config:
            return self._last_load
        importer = Importer()
        distinct_checks = {}
        for check in config.all_checks():
            if isinstance(check, CalledCheck):
                distinct_checks[check.function(), check.option_files()] = check
        with inside(None):  # outside the sandbox
            results = [self._find_error(check, importer) for check in distinct_checks.values()]
        errors = [error for error in results if error]
        self._last_load = _LoadedFunctions(config, importer, errors)
        return self._last_load

    def _find_error(self, check: CalledCheck, importer: Importer) -> str:
        """Return why a check cannot run, or "".

        A `CalledCheck` is a PYTHON_CHECK, or a built-in login check, whose function is not imported here.
        """
        file = check.function().file  # None for MODULE:FUNCTION
        try:
            for option in check.option_files():
                self._read(option)  # raises if the file cannot be read
            if self._runs and isinstance(check, PythonCheck):
                importer.load(self._function(check))
            elif file and self._sandbox.owns_path(file):
                compile(Path(file).read_bytes(), file, "exec", dont_inherit=True)
        except (Exception, SystemExit) as error:
            return f"{check.KIND} cannot run: {describe_import_error(error)}"
        return ""

    def _function(self, check: CalledCheck) -> Function:
        """Return the check's function, with the path in FILE:FUNCTION mapped into the test's checkout."""
        return replace(check.function(), name=self._checkout.path(check.function().name))

    async def close(self, *, keep_table: bool) -> None:
        await cancel_and_wait(list(self._tasks))

    def _start_call(self, request: Call, on_result: Callable[[Verdict], None]) -> Ticket:
        """Start a call. Its ticket passes the verdict to `on_result`, unless the engine has cancelled it."""

        # `run` uses `ticket`, which is assigned below, before the task starts.
        async def run() -> None:
            with inside(None):  # outside the sandbox
                verdict = await self._evaluate(request.check)
            ticket.finish(verdict)

        ticket = Ticket(Run.of(request.check), self._engine, on_result)
        task = asyncio.create_task(run())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return ticket

    async def _evaluate(self, check: CalledCheck) -> Verdict:
        try:
            function = self._importer.load(self._function(check))
            from_files = tuple(map(self._read, check.option_files()))
        except CannotRun as error:
            return Unknown(Reason.LOCAL_ERROR, str(error))
        except (Exception, SystemExit) as error:
            return Unknown(Reason.LOCAL_ERROR, describe_import_error(error))
        return await call(function, Run.of(replace(check, from_files=from_files)))

    def _read(self, option: Option) -> Option:
        """Read an option's file if it is the test's own. Otherwise use the path as the value, so that a test
        needs no secrets of the host.
        """
        path = str(option.value)
        return read_option(option) if self._sandbox.owns_path(path) else Option(option.name, Secret(path))

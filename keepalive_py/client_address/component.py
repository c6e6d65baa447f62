"""Load and verify the kernel modules of the `toa` block, which give applications the client's address.

To *verify* a module means to test it with a TCP handshake that carries a client address. Inspecting, loading
and verifying all block, so they run in a thread. `states` is replaced as a whole, so that the event loop
always reads a consistent state. When the daemon ends, the modules stay loaded.

A "module" may also be our eBPF program, which does the same job (`is_program`). `Wanted` is a module's block
(`config`) with its defaults. Its `layouts` are the forms of the TCP option to test; without any, the module
is not verified. In a `ModuleState`, `status` says whether the module works, and `word()` is a short text
such as "not loaded".
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple, TypeVar

from keepalive_py.client_address.flavours import Wanted, wanted
from keepalive_py.client_address.load_errors import ModuleRefused
from keepalive_py.client_address.loaded_modules import LoadedByUs
from keepalive_py.client_address.loading import Loader
from keepalive_py.client_address.state import ModuleState, health_of, inspect
from keepalive_py.client_address.statistics import warnings
from keepalive_py.client_address.verify import InNamespace, verify
from keepalive_py.component import Component
from keepalive_py.config.blocks.toa import Toa, ToaModule
from keepalive_py.config.model import Config
from keepalive_py.health.eligibility import Tristate
from keepalive_py.kernel.address_ownership import boot_id
from keepalive_py.kernel.namespaces import run_in_new
from keepalive_py.problem import Problem
from keepalive_py.system import log
from keepalive_py.system.conditions import next_pause
from keepalive_py.system.log import LogOnce
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.tasks import cancel_and_wait

__all__ = ["ModuleManager", "block_of"]

T = TypeVar("T")
# The pause before a retry is at least so many times as long as the failed attempt, in which DKMS may have
# compiled.
PAUSE_FACTOR: Final = 10


class Backoff(NamedTuple):
    """The wait after a module has failed to load."""

    pause: float = 0.0
    next_attempt: float = 0.0


class Verification(NamedTuple):
    """What was tested, and when."""

    identity: object  # the module's versions and parameters; None if it was not loaded
    at: float

    def is_valid(self, identity: object, interval: float, now: float) -> bool:
        return self.identity == identity and (not interval or now < self.at + interval)


async def run_in_daemon_thread(function: Callable[[], T]) -> T:
    """Run `function` in a daemon thread, and return its result.

    Unlike with `asyncio.to_thread`, the process can exit before the thread ends. DKMS may compile for
    minutes.
    """
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def resolve(set_outcome: Callable[[], None]) -> None:
        if not future.done():
            set_outcome()

    def work() -> None:
        try:
            set_outcome = functools.partial(future.set_result, function())
        except Exception as error:
            set_outcome = functools.partial(future.set_exception, error)
        with contextlib.suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(resolve, set_outcome)

    threading.Thread(target=work, name="modules", daemon=True).start()
    return await future


def block_of(config: Config) -> Toa | None:
    for block in config.extensions.get("toa", ()):
        if isinstance(block, Toa):
            return block
    return None


class ModuleManager(Component):
    """The daemon's component that keeps the modules loaded, and their state current.

    It is idle without a `toa` block. `on_change` is called when a module starts or stops working.
    """

    name = "modules"

    def __init__(
        self,
        state: StateDirectory,
        on_change: Callable[[], None],
        *,
        in_namespace: InNamespace = run_in_new,
        loader: Loader | None = None,
    ) -> None:
        self.block: Toa | None = None
        self.states: Mapping[str, ModuleState] = {}
        self._on_change = on_change
        self._in_namespace = in_namespace  # runs the test handshake, by default in a new network namespace
        # Its attribute `ours` is the record of the modules that we have loaded since the boot.
        self._loader = loader or Loader(LoadedByUs(state, boot_id()))
        # These three are by the name of the module.
        self._load_backoffs: dict[str, Backoff] = {}
        self._loaded_settings: dict[str, ToaModule] = {}  # the settings with which we have loaded each module
        self._last_verifications: dict[str, Verification] = {}
        self._logged = LogOnce()
        self._task: asyncio.Task[None] | None = None
        self._has_checked = asyncio.Event()
        self._wake = asyncio.Event()

    async def configure(self, config: Config) -> None:
        block = block_of(config)
        if block == self.block:
            return
        self.block = block
        self._load_backoffs.clear()
        self._last_verifications.clear()
        self._has_checked.clear()
        if block is None:
            self.states = {}
            self._on_change()
        elif self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._run(), name="modules")
        self._wake.set()

    async def wait_checked(self) -> None:
        """Wait until the modules of this block were inspected, loaded and verified once."""
        if self.block is not None:
            await self._has_checked.wait()

    async def close(self, *, keep_table: bool = False) -> None:
        if self._task is not None:
            await cancel_and_wait([self._task])

    def status(self) -> Mapping[str, Any]:
        return {name: state.as_row() for name, state in self.states.items()}

    def problems(self) -> list[Problem]:
        remedy = "see keepalive-ctl toa status"
        failures = [
            Problem("toa_module", state.word(), f"kernel module {name}", state.error, remedy)
            for name, state in self.states.items()
            if state.error or state.status is Tristate.NO
        ]
        return [*failures, *filter(None, (state.trust_problem for state in self.states.values()))]

    def require_trust(self, config: Config) -> None:
        """Raise ModuleRefused if `config` would load an eBPF program that lacks `trust`. Blocks."""
        block = block_of(config)
        if block is not None and not block.watch_only:
            for module in block.modules:
                self._loader.require_trust(module)

    def status_of(self, name: str) -> Tristate | None:
        """Return whether a module works, None if it is not in the block."""
        block = self.block
        if block is None or all(module.name != name for module in block.modules):
            return None
        state = self.states.get(name)
        return Tristate.UNKNOWN if state is None else state.status

    def health(self) -> Tristate:
        """Return whether all required modules work."""
        if self.block is not None and len(self.states) < len(self.block.modules):
            return Tristate.UNKNOWN
        return health_of(self.states.values())

    async def _run(self) -> None:
        while True:
            self._wake.clear()
            block = self.block
            if block is not None:
                with log.attempt("the modules"):  # an exception is reported, and `states` stays as it is
                    work = functools.partial(self._check_modules, block, time.monotonic())
                    states = await run_in_daemon_thread(work)
                    # Discard the result if a reload has replaced the block meanwhile.
                    if block is self.block:
                        self._replace_states(states)
                if block is self.block:
                    self._has_checked.set()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._wake.wait(), block.check_interval if block is not None else None)

    def _replace_states(self, states: Mapping[str, ModuleState]) -> None:
        old = self.states
        self.states = states
        for name, state in states.items():
            if name not in old or old[name].word() != state.word():
                self._log_state(state)
            if (problem := state.trust_problem) and self._logged.is_new(name, problem.kind):
                log.condition(problem.kind, f"{problem}; {problem.remedy}", is_error=True)
            for text in (state.error, *state.warnings):
                if text and self._logged.is_new(name, text):
                    line = text if text.startswith("module ") else f"module {name}: {text}"
                    if text == state.error:
                        log.condition("toa_module", line)
                    else:  # a counter has grown
                        log.event(line)
        if _statuses(old) != _statuses(states):
            self._on_change()

    def _log_state(self, state: ModuleState) -> None:
        is_error = state.status is Tristate.NO and not state.wanted.config.optional
        # A result `decides` if it counts for the status. That of a dual-stack listener does not.
        details = "; ".join(str(result) for result in state.results or () if result.detail and result.decides)
        text = f"Module {state.name}: {state.word()}" + (f" ({details})" if details else "")
        fields = {"kind": "module", "module": state.name, "standing": state.status.value}
        if is_error:
            log.condition("toa_module", text, is_error=True, **fields)
        else:
            log.info(text, **fields)

    # In a thread.

    def _check_modules(self, block: Toa, now: float) -> dict[str, ModuleState]:
        return {module.name: self._check(wanted(module), block, now) for module in block.modules}

    def _check(self, module: Wanted, block: Toa, now: float) -> ModuleState:
        """Inspect a module, load it if necessary, and verify it."""
        old = self.states.get(module.name)
        state = inspect(module, self._loader.ours)
        # Replace an eBPF program that this process has not loaded with the present settings: it may be older,
        # or have other settings. A loaded kernel module always stays.
        is_stale_program = (
            module.config.is_program and self._loaded_settings.get(module.name) != module.config
        )
        needs_load = state.loaded is None or is_stale_program
        if needs_load and not block.watch_only:
            state = self._load(module, state, now)
        if old is not None:
            state = dataclasses.replace(state, warnings=tuple(warnings(old.counters, state.counters)))
        verified = self._verify(state, old, block.verify_interval, now)
        if verified.loaded is not None and verified.status is Tristate.NO:
            state = inspect(module, self._loader.ours)
            # The module was unloaded during the test, so the failure says nothing about it. Test again.
            if state.loaded is None:
                return self._verify(state, old=None, interval=block.verify_interval, now=now)
        return verified

    def _load(self, module: Wanted, state: ModuleState, now: float) -> ModuleState:
        """Load a module and return its new state. After a failure, retries back off."""
        pause, next_attempt = self._load_backoffs.get(module.name, Backoff())
        if now < next_attempt:
            old = self.states.get(module.name)
            return dataclasses.replace(state, error=old.error if old is not None else "")
        began = time.monotonic()
        try:
            self._loader.load(module.config)
        except ModuleRefused as refused:
            pause = max(next_pause(pause), PAUSE_FACTOR * (time.monotonic() - began))
            self._load_backoffs[module.name] = Backoff(pause, now + pause)
            return dataclasses.replace(inspect(module, self._loader.ours), error=str(refused))
        self._load_backoffs.pop(module.name, None)
        self._loaded_settings[module.name] = module.config
        return inspect(module, self._loader.ours)

    def _verify(
        self, state: ModuleState, old: ModuleState | None, interval: float, now: float
    ) -> ModuleState:
        """Return the state with the results of a test handshake.

        The results in `old` are reused while the module is unchanged and they are younger than `interval`. An
        interval of 0 means that they never expire.
        """
        if not state.wanted.layouts:
            return state
        module = state.loaded
        identity = None
        if module is not None:
            identity = (module.srcversion, module.version, tuple(module.parameters.items()))
        last = self._last_verifications.get(state.name)
        is_current = last is not None and last.is_valid(identity, interval, now)
        if old is not None and is_current and old.results is not None:
            return dataclasses.replace(state, results=old.results)
        results = verify(state.wanted.layouts, self._in_namespace, loaded=module is not None)
        self._last_verifications[state.name] = Verification(identity, now)
        return dataclasses.replace(state, results=tuple(results))


def _statuses(states: Mapping[str, ModuleState]) -> dict[str, Tristate]:
    return {name: state.status for name, state in states.items()}

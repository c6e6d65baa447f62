"""The state of a TOA module: its configuration, the loaded module, test results and counters.

Such a kernel module, or our eBPF program in its place, reads the client's address from a TCP option. It is
tested with each of its *layouts*, the formats of that option. A module without layouts cannot be tested.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from keepalive_py.client_address import verdict
from keepalive_py.client_address.ebpf.reader import loaded_program, program_counters
from keepalive_py.client_address.flavours import Wanted, as_loaded
from keepalive_py.client_address.kernel import LoadedModule, loaded_module
from keepalive_py.client_address.load_errors import TRUST_REMEDY, other_parameters
from keepalive_py.client_address.loaded_modules import LoadedByUs
from keepalive_py.client_address.statistics import Counter
from keepalive_py.client_address.statistics import parse as parse_statistics
from keepalive_py.client_address.verdict import ModuleOutcome, Result
from keepalive_py.errors import KeepaliveError
from keepalive_py.health.eligibility import Tristate
from keepalive_py.problem import Problem, Severity

__all__ = ["ModuleState", "health_of", "inspect"]


@dataclass(frozen=True, slots=True)
class ModuleState:
    """What is known of one configured module."""

    wanted: Wanted  # the module's block (`config`), with the defaults of its flavour
    loaded: LoadedModule | None  # with `config.is_program`, this describes the eBPF program
    loaded_by_us: bool = False
    results: tuple[Result, ...] | None = None  # of the test handshakes; None before them
    error: str = ""  # why the module is not as configured
    counters: Mapping[str, Counter] = field(default_factory=dict)
    warnings: tuple[str, ...] = ()
    program_attached: bool = False

    @property
    def name(self) -> str:
        return self.wanted.name

    @property
    def status(self) -> Tristate:
        """Whether the module works.

        That is unknown before its test handshake. A module that cannot be tested works if it is loaded. A
        tested module can work although it is not loaded, because an eBPF program may do the same job.
        """
        if self.results is None and self.wanted.layouts:
            return Tristate.UNKNOWN
        return verdict.overall_status(self.results or (), loaded=self.loaded is not None)

    @property
    def trust_problem(self) -> Problem | None:
        """The problem of an eBPF program that runs without `trust`."""
        config = self.wanted.config
        if self.loaded is None or not config.is_program or config.trust:
            return None
        what = "every private host can claim any client address"
        where = f"module {self.name}"
        return Problem("toa_trust_missing", what, where, "no `trust`", TRUST_REMEDY, Severity.CRITICAL)

    @property
    def read_by(self) -> tuple[str, ...]:
        """Return what gives client addresses to applications on this host: the module, the eBPF program, or
        both."""
        readers = []
        if self.loaded is not None and not self.wanted.config.is_program:
            readers.append(f"kernel module {self.name}")
        if self.program_attached:
            readers.append("eBPF program")
        return tuple(readers)

    @property
    def verdict(self) -> ModuleOutcome:
        """The worst outcome of the test handshakes. Unlike `status`, it tells broken from not loaded."""
        return verdict.summary(self.results or (), loaded=self.loaded is not None)

    def word(self) -> str:
        """Return the state in a few words."""
        if not self.wanted.layouts:
            return "loaded" if self.loaded else "not loaded"
        if self.results is None:
            return f"{'loaded' if self.loaded else 'not loaded'}, not verified"
        return self.verdict.value

    def as_row(self) -> dict[str, Any]:
        """Return the state as JSON values."""
        verification = None if self.results is None else [_result_row(result) for result in self.results]
        return {
            "name": self.name,
            "flavour": self.wanted.flavour.name,
            "required": not self.wanted.config.optional,
            "source": str(self.wanted.config.module_source),
            "standing": self.status.value,
            "state": self.word(),
            "loaded": _loaded_row(self.loaded),
            "loaded_by_us": self.loaded_by_us,
            "verification": verification,
            "read_by": list(self.read_by),
            "trouble": self.error,
            "counters": {name: counter.total for name, counter in self.counters.items()},
            "counters_by_processor": {
                name: list(counter.processors) for name, counter in self.counters.items()
            },
            "warnings": list(self.warnings),
        }


def _loaded_row(module: LoadedModule | None) -> dict[str, Any] | None:
    if module is None:
        return None
    return {
        "version": module.version,
        "srcversion": module.srcversion,
        "taint": module.taints(),
        "signed": module.signed,
        "state": module.state,
        "users": module.users,
        "parameters": dict(module.parameters),
    }


def _result_row(result: Result) -> dict[str, Any]:
    return {
        "layout": result.layout,
        "listener": result.listener.value,
        "verdict": result.verdict.value,
        "detail": result.detail,
        "read_from": [position.value for position in result.read_from],
        "decides": result.decides,
    }


def inspect(wanted: Wanted, ours: LoadedByUs) -> ModuleState:
    """Return the state from /sys and /proc, without a test."""
    if wanted.config.is_program:
        return _inspect_program(wanted, ours)
    loaded = loaded_module(wanted.name)
    error = ""
    if loaded is not None:
        mismatch = other_parameters(wanted.name, wanted.config.parameters, loaded.parameters)
        error = str(mismatch) if mismatch is not None else ""
        wanted = as_loaded(wanted, loaded.parameters)  # a parameter may set the number of the TCP option
    return ModuleState(
        wanted,
        loaded,
        loaded_by_us=wanted.name in ours.read(),
        error=error,
        counters=_counters(wanted.statistics),
        program_attached=_has_program(),
    )


def _inspect_program(wanted: Wanted, ours: LoadedByUs) -> ModuleState:
    try:
        loaded = loaded_program(wanted.name)
        counters = program_counters()
    except (KeepaliveError, OSError) as error:
        return ModuleState(wanted, None, error=f"cannot look for the eBPF program: {error}")
    return ModuleState(
        wanted,
        loaded,
        loaded_by_us=wanted.name in ours.read(),
        counters=counters,
        program_attached=loaded is not None,
    )


def _has_program() -> bool:
    """Return whether the eBPF program is attached; False without the privilege to look."""
    try:
        # The name only labels the result, which is not used.
        return loaded_program("") is not None
    except (KeepaliveError, OSError):
        return False


def _counters(path: str) -> dict[str, Counter]:
    try:
        return parse_statistics(Path(path).read_text(encoding="ascii", errors="replace")) if path else {}
    except OSError:
        return {}


def health_of(states: Iterable[ModuleState]) -> Tristate:
    """Return whether all required modules work."""
    statuses: Sequence[Tristate] = [state.status for state in states if not state.wanted.config.optional]
    for worst in (Tristate.NO, Tristate.UNKNOWN):
        if worst in statuses:
            return worst
    return Tristate.YES

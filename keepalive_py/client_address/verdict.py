"""Evaluate the test handshakes that `verify` makes with the TOA option. No I/O.

A *module* is a kernel module that reads the option, and gives the client's address to the application.

A *trial* is one test connection. It records which segments had the option, the client address in the option,
and the address that the listener got. FULLNAT kernels put the option into the SYN, the last ACK of the
handshake and the first data, so the trial with the option in all three decides whether a module works. The
trials with the option in one segment only show which segment the module reads. For accept(2) to return the
client's address, that has to be a segment before the data.

The result depends on the address that the listener got, and not on whether a module is loaded, because an
eBPF program can do the same.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from keepalive_py.health.eligibility import Tristate
from keepalive_py.net import Endpoint

__all__ = [
    "Listener",
    "ModuleOutcome",
    "OptionPosition",
    "Result",
    "Seen",
    "Trial",
    "evaluate",
    "overall_status",
    "summary",
]


class OptionPosition(enum.Enum):
    """The segments with the option."""

    ALL = "as the balancer sends it"
    SYN = "SYN"
    ACK = "ACK of the handshake"
    DATA = "first data"


class Listener(enum.Enum):
    """The listening socket: IPv4, IPv6, or `::` with an IPv4 client."""

    V4 = "IPv4"
    DUAL = "dual-stack"
    V6 = "IPv6"


@dataclass(frozen=True, slots=True)
class Seen:
    """The client address that the application got: from accept(2), from getpeername(2) right after it, and
    from getpeername(2) after the first data."""

    accepted: Endpoint
    peer: Endpoint
    peer_later: Endpoint


@dataclass(frozen=True, slots=True)
class Trial:
    """One test connection. `seen` is None if it failed with `error`.

    `layout` names the format of the option, such as "toa4", and `sent` is the client address in it.
    """

    layout: str
    listener: Listener
    option_position: OptionPosition
    sent: Endpoint
    seen: Seen | None
    error: str = ""

    @property
    def at_accept(self) -> bool:
        """Whether accept(2) and the first getpeername(2) both returned the sent address."""
        return self.seen is not None and self.seen.accepted == self.sent == self.seen.peer

    @property
    def works(self) -> bool:
        return self.at_accept and self.seen is not None and self.seen.peer_later == self.sent

    @property
    def late(self) -> bool:
        """Whether only getpeername(2) after the data returned the sent address."""
        return self.seen is not None and self.seen.peer != self.sent == self.seen.peer_later


class ModuleOutcome(enum.Enum):
    WORKS = "works"
    BROKEN = "loaded but does not work"
    NOT_LOADED = "not loaded"
    UNTRIED = "could not be tried"


@dataclass(frozen=True, slots=True)
class Result:
    """The result for one layout and one kind of listener."""

    layout: str
    listener: Listener
    verdict: ModuleOutcome
    detail: str = ""
    read_from: tuple[OptionPosition, ...] = ()  # single segments that the module reads before accept(2)

    @property
    def decides(self) -> bool:
        """Whether the result counts for the module's status.

        A dual-stack result does not: not every module supports such listeners, and not every host has one.
        """
        return self.listener is not Listener.DUAL

    def __str__(self) -> str:
        text = f"{self.layout} ({self.listener.value} listener): {self.verdict.value}"
        return f"{text}: {self.detail}" if self.detail else text


def evaluate(trials: Sequence[Trial], *, loaded: bool) -> Result:
    """Evaluate the trials of one layout and one kind of listener."""
    deciding = next(trial for trial in trials if trial.option_position is OptionPosition.ALL)
    read_from = tuple(
        trial.option_position
        for trial in trials
        if trial.option_position is not OptionPosition.ALL and trial.at_accept
    )
    outcome, detail = _outcome_and_detail(deciding, loaded)
    return Result(deciding.layout, deciding.listener, outcome, detail, read_from)


def _outcome_and_detail(trial: Trial, loaded: bool) -> tuple[ModuleOutcome, str]:
    if trial.seen is None:
        return ModuleOutcome.UNTRIED, trial.error
    if trial.works:
        return ModuleOutcome.WORKS, "" if loaded else "without the module, which is not loaded"
    return (ModuleOutcome.BROKEN if loaded else ModuleOutcome.NOT_LOADED), _difference(trial, trial.seen)


def _difference(trial: Trial, seen: Seen) -> str:
    if trial.late:
        return f"sent {trial.sent}; accept() gave {seen.accepted}, right only after the first data"
    if seen.accepted == seen.peer:
        return f"sent {trial.sent}; the application saw {seen.accepted}"
    return f"sent {trial.sent}; accept() gave {seen.accepted} and getpeername() {seen.peer}"


def overall_status(results: Iterable[Result], *, loaded: bool) -> Tristate:
    """Return whether a module works. Without results it works if it is loaded."""
    outcomes = [result.verdict for result in results if result.decides]
    if any(outcome in (ModuleOutcome.BROKEN, ModuleOutcome.NOT_LOADED) for outcome in outcomes):
        return Tristate.NO
    if ModuleOutcome.UNTRIED in outcomes:
        return Tristate.UNKNOWN if loaded else Tristate.NO
    return Tristate.YES if outcomes or loaded else Tristate.NO


def summary(results: Sequence[Result], *, loaded: bool) -> ModuleOutcome:
    """Return the worst outcome."""
    worst_first = (ModuleOutcome.BROKEN, ModuleOutcome.NOT_LOADED, ModuleOutcome.UNTRIED, ModuleOutcome.WORKS)
    outcomes = {result.verdict for result in results if result.decides}
    for outcome in worst_first:
        if outcome in outcomes:
            return outcome
    return ModuleOutcome.UNTRIED if loaded else ModuleOutcome.NOT_LOADED

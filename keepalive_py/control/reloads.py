"""A request for a reload, and its result: what signals, the API and rollouts exchange with the life cycle."""

from __future__ import annotations

import asyncio
import enum
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import NamedTuple, Protocol

from keepalive_py.dataclasses import dataclass

__all__ = ["ChangeTrial", "Effect", "Reload", "ReloadRequest", "SharedFile", "Standing", "TrialResult"]

Effect = tuple[str, str]  # the kind and the place of something that has failed a trial


class Standing(enum.Enum):
    """What the cluster knows about a text of its shared file."""

    NEW = enum.auto()  # it is judged as any edit
    ACCEPTED = enum.auto()  # the other nodes run it: only a loss on this node refuses it
    WAY_BACK = enum.auto()  # the nodes return to it: the losses that it had on this node do not count


@dataclass(frozen=True, slots=True)
class SharedFile:
    """A file that the cluster writes when the turn of its request has come, so that no other reload reads it.

    `install` does that, returns whether a reload is needed, and raises OSError. `recall_quorum` gets the
    services that work before a trial. They are `had_quorum` when an interrupted trial is repeated."""

    path: str
    content: bytes
    install: Callable[[], Awaitable[bool]]
    standing: Standing
    had_quorum: Collection[str] = ()
    recall_quorum: Callable[[Sequence[str]], Awaitable[None]] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ReloadRequest:
    """Without arguments it is what SIGHUP asks for."""

    generation: int = 0  # run this one instead of the files
    shared: SharedFile | None = None
    is_confirmed: bool = False  # accept the reasons of the last refusal
    ends_rollback: bool = False  # return to the files, if none has changed since an operator's rollback
    keeps_holds: bool = False  # refuse any edit that follows a rollback or an undone change
    trial_seconds: float | None = None
    accepted: tuple[Effect, ...] = ()  # they do not fail the trial
    accepts_shown: bool = False  # neither do those for which these files have failed a trial on this node

    @property
    def standing(self) -> Standing:
        return Standing.NEW if self.shared is None else self.shared.standing


class TrialResult(NamedTuple):
    """The end of a request or of its trial. `failure` has the causes, and is "" if the configuration runs.
    `unverified` says what the trial could not show. `effects` are those that an operator may accept."""

    failure: str = ""
    unverified: tuple[str, ...] = ()
    effects: tuple[Effect, ...] = ()


class Reload:
    """A request that waits or is served. That goes on if its caller ends. `outcome` is cancelled when the
    daemon stops."""

    def __init__(self, request: ReloadRequest) -> None:
        loop = asyncio.get_running_loop()
        self.request = request
        self.outcome: asyncio.Future[TrialResult] = loop.create_future()
        self.stopped: asyncio.Future[TrialResult] = loop.create_future()

    async def result(self) -> TrialResult:
        return await asyncio.shield(self.outcome)

    def stop_trial(self, reason: str) -> None:
        """Have its trial fail, unless that has a verdict already."""
        if self.request.trial_seconds is not None and not self.stopped.done():
            self.stopped.set_result(TrialResult(failure=reason))


class ChangeTrial(Protocol):
    """The trial of one change on this node: `begin`, apply it, `watch`, and perhaps `undo`."""

    async def begin(self, had_quorum: Collection[str] = ()) -> None:
        """Remember the node as it is. The services in `had_quorum` count as working in any case."""

    def with_quorum(self) -> list[str]:
        """Return the services that worked at the beginning."""

    async def watch(self, seconds: float, accepted: Collection[Effect] = ()) -> TrialResult:
        """Return at the first failure, or when clients have been no worse off for so long."""

    async def undo(self, go_back: Callable[[], Awaitable[None]]) -> None:
        """Call `go_back`, and end what the change has left behind, such as failed checks."""

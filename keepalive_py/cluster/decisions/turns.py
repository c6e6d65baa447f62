"""Which version of the shared file a node runs, and when it is its turn. Pure.

No node leads. Each one sees the newest version and what the others run, and takes it when its turn has come:
first the node where it was published, then the others by name. A version that fails on a node is marked, and
no other node takes it. If some have taken it already, the previous version is published again.

A *way back* is a version that repeats an accepted one. It gets no trial, and names itself as the last good
version, so that no failure leads to the version that it has undone.
"""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from keepalive_py.dataclasses import asdict, dataclass, replace

__all__ = [
    "Identity",
    "Progress",
    "Step",
    "Version",
    "as_way_back",
    "before_rollout",
    "decode_effects",
    "digest_of",
    "encode_effects",
    "following",
    "is_based_on",
    "must_go_back",
    "next_step",
    "target",
    "undo_target",
    "unnamed_good",
]

# In `Version.failure`, between the node and the reason. Nodes of all releases write and read that in etcd.
NODE_SEPARATOR: Final = ": "


class Identity(NamedTuple):
    """A restored etcd can give a number twice, so the time of the publication belongs to it. Earlier releases
    do not tell that time: it is 0 then."""

    number: int = 0
    created_at: float = 0.0

    def matches(self, other: Identity) -> bool:
        times = {self.created_at, other.created_at}
        return self.number == other.number and (len(times) == 1 or 0.0 in times)


@dataclass(frozen=True, slots=True)
class Version:
    """`node` is where it was published. `failure` says on which node it failed and why: no other node takes
    it then. `is_complete`: all nodes took it. `previous`: the version to publish again after a failure, 0:
    none. `digest` is the hash of the file; the fields `good…` name the last complete version before this one.
    `effects` have failed its trial, and `accepted` do not fail it; both are from `encode_effects`. Earlier
    releases leave out the last fields."""

    number: int
    by: str = ""
    reason: str = ""
    created_at: float = 0.0
    node: str = ""
    at_once: bool = False
    failure: str = ""
    previous: int = 0
    is_complete: bool = False
    digest: str = ""
    good: int = 0
    good_created_at: float = 0.0
    good_digest: str = ""
    effects: str = ""
    accepted: str = ""
    replaces: int = 0  # of a way back by `put`: the version to which an undo returns

    @property
    def is_way_back(self) -> bool:
        return self.good == self.number

    @property
    def identity(self) -> Identity:
        return Identity(self.number, self.created_at)

    @property
    def failed_on(self) -> str:
        """The node on which it has failed, or ""."""
        return self.failure.partition(NODE_SEPARATOR)[0]

    def with_failure(self, node: str, reason: str, effects: str = "") -> Version:
        return replace(self, failure=f"{node}{NODE_SEPARATOR}{reason}", effects=effects)

    def as_json(self) -> dict[str, Any]:
        return asdict(self)


@dataclass(frozen=True, slots=True)
class Progress:
    """The version that a node runs, and the last one that failed on it. A node `is_former` if it has an
    earlier release, which takes only the newest version, and only if its number is higher."""

    running: Identity = Identity()
    failed: Identity = Identity()
    is_former: bool = False


class Step(enum.Enum):
    WAIT = "wait"
    TAKE = "take"  # try the target
    REPORT = "report"  # mark the newest version as failed
    COMPLETE = "complete"  # mark it as complete
    GO_BACK = "go back"  # publish the last good version again


def digest_of(content: bytes) -> str:
    """Return the `digest` of the version that has this file."""
    return hashlib.sha256(content).hexdigest()[:32]


def encode_effects(effects: Iterable[tuple[str, str]]) -> str:
    """Return a line with the kind and the place of each."""
    return "\n".join(f"{kind} {place}" for kind, place in effects)


def decode_effects(text: str) -> tuple[tuple[str, str], ...]:
    parts = (line.partition(" ") for line in text.splitlines())
    return tuple((kind, place) for kind, _, place in parts)


def last_good(newest: Version) -> Version | None:
    if newest.is_complete:
        return newest
    if number := newest.good or newest.previous:
        return Version(number, created_at=newest.good_created_at, is_complete=True, digest=newest.good_digest)
    return None


def before_rollout(newest: Version) -> Version | None:
    """Return the version that was the good one while the nodes took `newest`."""
    return last_good(replace(newest, is_complete=False))


def undo_target(newest: Version, history: Mapping[int, Version]) -> Version | None:
    """Return the version to which an undo returns. It passes over versions that have only repeated a text. An
    undo returns to itself, so that a second operator neither restores the outage nor goes further back."""
    version, found = newest, None
    while True:
        earlier = before_rollout(version)
        if version.replaces and version.is_complete:
            earlier = history.get(version.replaces, earlier)
        if earlier is None:
            return found
        is_repeated = bool(newest.digest) and earlier.digest == newest.digest
        if not is_repeated or earlier.number >= version.number or earlier.number not in history:
            return earlier
        version, found = history[earlier.number], earlier


def as_way_back(version: Version) -> Version:
    return replace(
        version,
        previous=0,
        good=version.number,
        good_created_at=version.created_at,
        good_digest=version.digest,
    )


def target(newest: Version) -> Version | None:
    """Return the version that all nodes should run."""
    return last_good(newest) if newest.failure else newest


def unnamed_good(newest: Version, running: Version | None) -> Version | None:
    """Return `running` if the nodes have to go back to it, and the failed version does not say so: it was
    published on a restored etcd, by a node that did not know `running`."""
    if running is None or not running.is_complete or not newest.failure or newest.is_complete:
        return None
    return running if newest.digest and newest.good_created_at < running.created_at else None


def following(newest: Version | None, numbers: Iterable[int], draft: Version) -> Version:
    """Return `draft` as the next version. `numbers` are those of the versions that nodes run."""
    good = (last_good(newest) if newest else None) or Version(0)
    return replace(
        draft,
        number=max((newest.number if newest else 0, *numbers)) + 1,
        previous=good.number,
        good=good.number,
        good_created_at=good.created_at,
        good_digest=good.digest,
    )


def is_based_on(newest: Version | None, base: Version | None) -> bool:
    """Return whether an edit of the file of version `base` loses no change of another operator."""
    wanted = target(newest) if newest else None
    if wanted is None or base is None:
        return wanted is None
    return base.identity.matches(wanted.identity) or (bool(base.digest) and base.digest == wanted.digest)


def must_go_back(newest: Version) -> bool:
    """Return whether the version has failed after other nodes took it."""
    is_taken = newest.at_once or newest.failed_on != newest.node
    return bool(newest.failure and newest.previous) and not newest.is_complete and is_taken


def next_step(node: str, newest: Version, nodes: Mapping[str, Progress]) -> Step:
    """`nodes` are those that are present and share the file."""
    wanted = target(newest)
    if node not in nodes or wanted is None:
        return Step.WAIT
    if must_go_back(newest):
        others = (name for name in nodes if not nodes[name].is_former)
        publisher = newest.failed_on if newest.failed_on in nodes else min(others, default=node)
        return Step.GO_BACK if node == publisher else Step.WAIT
    if nodes[node].failed.matches(wanted.identity):
        return Step.WAIT if wanted.is_complete else Step.REPORT
    order = sorted(nodes, key=lambda name: (name != wanted.node, name))
    waiting = [name for name in order if _is_waiting(nodes[name], wanted, newest)]
    if node in waiting:
        # Without the first node it is unknown whether the version works: it may be away because of it.
        is_turn = waiting[0] == node and (wanted.is_complete or wanted.is_way_back or order[0] == wanted.node)
        return Step.TAKE if is_turn or wanted.at_once else Step.WAIT
    return Step.COMPLETE if not waiting and not wanted.is_complete and order[-1] == node else Step.WAIT


def _is_waiting(progress: Progress, wanted: Version, newest: Version) -> bool:
    if progress.is_former:
        return progress.running.number < wanted.number and not newest.failure
    if not progress.running.created_at and progress.running.number > wanted.number and not newest.failure:
        return False  # an earlier release took it, and etcd was restored before this node saw it there
    has_stopped_alone = wanted.is_complete and progress.failed.matches(wanted.identity)
    return not progress.running.matches(wanted.identity) and not has_stopped_alone

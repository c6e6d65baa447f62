"""What the history of versions says about the one that the nodes should run. Pure.

A version has one of three sources: a *checkout*, which is a directory that an operator has named, the own
files of a node, or an earlier version that it *repeats*, as a rollback does. Each names its `base`, the
version that was wanted when it was published. All else is derived from that, and stored nowhere.

A `History` has the versions that etcd still keeps, by number.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from keepalive_py.cluster.decisions.turns import Version, digest_of

__all__ = ["History", "NodeChange", "Undone", "checkout_behind", "node_changes", "source_of", "undone"]

History = Mapping[int, Version]


class NodeChange(NamedTuple):
    """One or more consecutive versions from the files of nodes. `before` is None if the history lacks it."""

    before: Version | None
    after: Version


class Undone(NamedTuple):
    """A version that an `undo` has taken back, or that has failed its trial. `instead` has run after it."""

    version: Version
    instead: Version

    @property
    def has_failed_trial(self) -> bool:
        return self.instead.number < self.version.number

    @property
    def word(self) -> str:
        """What a confirmation must name. A repetition of the same failure keeps it."""
        facts = f"{self.has_failed_trial} {self.version.digest} {self.instead.digest}"
        return f"hold-{digest_of(facts.encode())[:6]}"


def _is_repetition(version: Version) -> bool:
    return version.is_rollback or (bool(version.base) and not version.is_from_files)


def _base_number(version: Version) -> int:
    """Earlier releases do not name the base."""
    number = version.base or version.previous or (version.number - 1 if version.is_rollback else 0)
    return number if number < version.number else 0


def _with_same_text(version: Version, history: History) -> list[Version]:
    """Return the earlier versions with this text. The newest complete one comes first."""
    same = (
        each for each in history.values() if each.number < version.number and each.digest == version.digest
    )
    return sorted(same, key=lambda each: (each.is_complete, each.number), reverse=True)


def source_of(version: Version, history: History) -> Version | None:
    """Return the version itself, or the one that it repeats."""
    if not _is_repetition(version):
        return version
    return next((each for each in _with_same_text(version, history) if not _is_repetition(each)), None)


def checkout_behind(version: Version | None, history: History) -> Version | None:
    """Return the checkout from which the files of a version stem, perhaps with edits on nodes."""
    while version is not None and not version.is_checkout:
        if _is_repetition(version):
            version = source_of(version, history)
        else:
            version = history.get(_base_number(version))
    return version


def node_changes(version: Version | None, history: History) -> list[NodeChange]:
    """Return what was published from the files of nodes between the last checkout and this version.

    The first version of a cluster has changed nothing. What an undo has taken back does not count, whether
    it is a change or a checkout.
    """
    changes: list[NodeChange] = []
    while version is not None and (version.failure or not version.is_checkout):
        before = history.get(_base_number(version))
        if version.is_undo:
            before = next(iter(_with_same_text(version, history)), before)
        elif not _is_repetition(version) and not version.failure and _base_number(version):
            is_consecutive = bool(changes) and changes[-1].before == version
            changes.append(NodeChange(before, changes.pop().after if is_consecutive else version))
        version = before
    return changes


def undone(history: History) -> list[Undone]:
    """Return the versions that must not return unasked, the newest first.

    Only a trial that has seen harm has `effects`. A refusal or a full disk says nothing about a version.
    """
    found: dict[str, Undone] = {}
    for version, record in _records(history):
        source = source_of(record.version, history) or record.version
        later = (each for each in history.values() if each.number > version.number and each.is_complete)
        is_ended = any(_ends(record, source, each) for each in later)
        if record.version.digest != record.instead.digest and not is_ended:
            found.setdefault(record.word, record)
    return list(found.values())


def _records(history: History) -> Iterator[tuple[Version, Undone]]:
    for _, version in sorted(history.items(), reverse=True):
        if version.is_undo and version.base in history:
            yield version, Undone(history[version.base], version)
        elif version.effects and not version.is_rollback and version.good in history:
            yield version, Undone(version, history[version.good])


def _ends(record: Undone, source: Version, later: Version) -> bool:
    """Return whether a complete version has asked for what was undone, or has corrected it at its source.

    The files of another node lack the change only because the undo has restored them, while it is still in
    git, or in a generator's input.
    """
    if record.word in later.holds or later.digest == record.version.digest:
        return True
    if later.is_checkout:
        return not later.is_behind and not later.has_uncommitted
    return later.is_from_files and not source.is_checkout and later.node == source.node

"""The edits that were refused or have failed their trial, which the state directory keeps over a restart.

A verdict belongs to the files that the edit has changed. So another team's edit of its own file does not lift
it.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from keepalive_py.control.reloads import Effect
from keepalive_py.daemon.reload.edits import Edit, WrittenFiles
from keepalive_py.daemon.reload.states import RULES, State, Treatment
from keepalive_py.dataclasses import dataclass, replace
from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.system import disk
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, parse_each, typed

__all__ = ["HeldEdit", "HeldEdits"]

FILE: Final = Format("config/held.json", 1)
MAX_KEPT: Final = 20  # edits in each state


@dataclass(frozen=True, slots=True)
class HeldEdit:
    """An edit with its verdict.

    `before` has the same files as they ran then. `effects` are those that its trials have shown."""

    state: State
    edit: Edit
    before: Edit
    why: str
    effects: tuple[Effect, ...] = ()

    @property
    def holds_reloads(self) -> bool:
        return RULES[self.state].at_reload is Treatment.HOLD

    @property
    def summary(self) -> str:
        first, *others = self.edit
        files = f"{first} and {len(others)} more" if others else first
        verdict = "has failed its trial" if self.holds_reloads else "was refused"
        return f"the edit of {files} {verdict}: {self.why}"

    def is_in(self, files: WrittenFiles) -> bool:
        """It is unknown which file of an edit is at fault, so any one counts. A third text in one of them may
        be the correction, and ends a verdict that a start cannot examine."""
        lacking = files.lacking(self.edit)
        if len(lacking) == len(self.edit):
            return False
        may_be_corrected = not lacking.keys().isdisjoint(files.lacking(self.before))
        return RULES[self.state].at_start is Treatment.JUDGE or not may_be_corrected

    def part_in(self, files: WrittenFiles) -> HeldEdit:
        """Return the same verdict for just those of its files that still have the edit."""
        lacking = files.lacking(self.edit)
        edit = {path: digest for path, digest in self.edit.items() if path not in lacking}
        before = {path: digest for path, digest in self.before.items() if path in edit}
        return replace(self, edit=edit, before=before)

    def is_reverted_in(self, files: WrittenFiles) -> bool:
        return bool(self.before) and not files.lacking(self.before)

    def as_json(self) -> Json:
        return {
            "state": self.state.value,
            "edit": self.edit,
            "before": self.before,
            "why": self.why,
            "effects": self.effects,
        }


class HeldEdits:
    """The held edits of this node. Without a state directory they last until the daemon ends."""

    def __init__(self, directory: StateDirectory) -> None:
        self._directory = directory
        self._held: list[HeldEdit] = []  # the newest first

    def load(self) -> None:
        """Blocks."""
        self._held = self._directory.load(FILE, _parse) or []

    def written(self, capture: ConfigSnapshot) -> WrittenFiles:
        return WrittenFiles(capture, self._directory.path)

    def all_in(self, capture: ConfigSnapshot) -> list[HeldEdit]:
        """Return those that the files have, the one with the strictest rule first."""
        if not self._held:
            return []
        files = self.written(capture)
        found = [held for held in self._held if held.is_in(files)]
        return sorted(found, key=lambda held: -RULES[held.state].count(Treatment.HOLD))

    def find(self, capture: ConfigSnapshot) -> HeldEdit | None:
        return next(iter(self.all_in(capture)), None)

    async def add(self, new: HeldEdit) -> None:
        """It replaces an earlier verdict on the same edit, but a refusal does not replace a failed trial."""
        if not new.edit:
            return
        others = [
            held for held in self._held if held.edit != new.edit or held.holds_reloads != new.holds_reloads
        ]
        too_old = [held for held in others if held.state is new.state][MAX_KEPT - 1 :]
        await self._replace([new, *(held for held in others if held not in too_old)])

    async def discard(self, ended: HeldEdit) -> None:
        await self._replace([held for held in self._held if held != ended])

    async def forget_refusals(self) -> None:
        """The files on the disk have passed the judge. Failed trials stay: no judge can tell them again."""
        await self._replace([held for held in self._held if held.holds_reloads])

    async def release(self, capture: ConfigSnapshot) -> None:
        """These files are accepted, so a verdict is left only for the other files of its edit."""
        files = self.written(capture)
        remains = [replace(held, edit=files.lacking(held.edit)) for held in self._held]
        await self._replace([held for held in remains if held.edit])

    async def _replace(self, edits: list[HeldEdit]) -> None:
        is_changed = edits != self._held
        self._held = edits
        if is_changed and self._directory:
            save = partial(self._directory.save, FILE, {"edits": [held.as_json() for held in edits]})
            await disk.start(self._directory.path, save, key=self).wait_async()


def _parse(saved: Json) -> list[HeldEdit]:
    return [held for held in parse_each(typed(saved["edits"], list), _parse_edit) if held.edit]


def _parse_edit(saved: Json) -> HeldEdit:
    state = State(saved["state"])
    return HeldEdit(
        State.FAILED if state is State.ON_TRIAL else state,  # the daemon that ran the trial has ended
        {path: typed(digest, str) for path, digest in typed(saved["edit"], dict).items()},
        {path: typed(digest, str) for path, digest in typed(saved["before"], dict).items()},
        typed(saved["why"], str),
        tuple((str(kind), str(place)) for kind, place in saved["effects"]),
    )

"""Converts the record of a rollback from releases up to 0.7.0 into a hold (see `holds`).

That record is the pin. It has the generation that the operator went back to, and one digest of all the files
that were rolled back. A hold needs the files one by one, so this module searches for the snapshot that has
this digest. `history` calls it at the start.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from keepalive_py.daemon.reload.generations import DIRECTORY, Generations
from keepalive_py.daemon.reload.holds import Hold, Holds, State
from keepalive_py.dataclasses import replace
from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.sources.rendered import is_bundled
from keepalive_py.system.stored import Format, Json, typed

__all__ = ["PIN", "parse_pin", "pin_as_hold"]

PIN: Final = Format(f"{DIRECTORY}/pin.json", 2)


def parse_pin(saved: Json) -> tuple[int, str]:
    return typed(saved["generation"], int), typed(saved["digest"], str)


def pin_as_hold(generations: Generations, holds: Holds, files: ConfigSnapshot) -> Hold | None:
    """Return the hold that the pin stands for, or None. `files` are the files on the disk. Blocks."""
    number, digest = generations.directory.load(PIN, parse_pin) or (0, "")
    running = generations.texts(number) if number else None
    if running is None:
        return None
    history = generations.all()
    snapshots = (generations.texts(generation.number) for generation in history)
    saved = [snapshot for snapshot in snapshots if snapshot is not None]
    # The pinned files are those on the disk or, if a file has changed since, those of a saved generation.
    for pinned in (files, *saved):
        if digest not in _digests(pinned, saved, generations.directory.path):
            continue
        # 0.7.0 also wrote a pin beside its record of a trial, and at a start with refused files.
        # Neither is an operator's rollback.
        states = {hold.state for hold in holds.on(pinned)}
        if State.FAILED in states:
            return None
        if states and history[0].origin != f"generation {number}":
            return None
        why = f"an operator went back to generation {number}"
        return holds.create(State.ROLLED_BACK, pinned, running, why)
    return None


def _digests(files: ConfigSnapshot, saved: list[ConfigSnapshot], state: str) -> Iterator[str]:
    """Yield each digest that some release would have given these files. `state` is the state directory."""
    yield files.digest
    yield files.digest_without_pools(state)
    if files.inputs is None:
        return
    own = {path: text for path, text in files.inputs.texts.items() if not is_bundled(path)}
    yield replace(files, inputs=files.inputs._replace(texts=own)).digest_without_pools(state)
    # Up to 0.6.0 the bundled template of that time counted, and the side file beside the values did not.
    texts = {} if files.extra is None else files.texts
    for snapshot in saved:
        if not snapshot.inputs:
            continue
        bundled = {path: text for path, text in snapshot.inputs.texts.items() if is_bundled(path)}
        if bundled:
            former = replace(files, texts=texts, inputs=files.inputs._replace(texts=own | bundled))
            yield former.digest_without_pools(state)

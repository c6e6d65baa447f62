"""What a history finds wrong."""

from __future__ import annotations

from dataclasses import dataclass

from keepalive_py.lab.waiting import LabError, eventually


@dataclass(frozen=True)
class Violation:
    kind: str
    text: str

    def __str__(self):
        return f"{self.kind}: {self.text}"


def becomes_true(condition, seconds, every=0.4):
    try:
        return eventually(condition, within=seconds, what="", every=every)
    except LabError:
        return False

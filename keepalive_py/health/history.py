"""Keep the latest runs of one check, for status pages. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterator
from struct import Struct
from typing import Final, NamedTuple

from keepalive_py.health.verdict import Failed, Passed, Verdict

SIZE: Final = 16  # runs
RECORD: Final = Struct("=df")  # end and duration
KEPT: Final = slice(-(SIZE - 1) * RECORD.size, None)  # the records that stay when one is added


class Run(NamedTuple):
    """One run of a check. `ended` is on the caller's clock, and `took` in seconds.

    A run with an unknown verdict has neither duration nor result.
    """

    ended: float
    took: float | None
    passed: bool | None


class History:
    """The latest runs of one check, packed into bytes.

    The sign of a record's duration stores the verdict: positive passed, negative failed, NaN unknown.

    The duration can be 0, so the code uses `copysign`, which tells -0.0 from 0.0.
    """

    __slots__ = ("_records",)

    def __init__(self) -> None:
        self._records = b""

    def add(self, verdict: Verdict, started: float, ended: float) -> None:
        if isinstance(verdict, Passed):
            took = ended - started
        elif isinstance(verdict, Failed):
            took = math.copysign(ended - started, -1.0)
        else:
            took = math.nan
        self._records = self._records[KEPT] + RECORD.pack(ended, took)

    def runs(self) -> Iterator[Run]:
        """Return the runs, oldest first."""
        return (_run(*record) for record in RECORD.iter_unpack(self._records))

    @property
    def last(self) -> Run | None:
        return _run(*RECORD.unpack(self._records[-RECORD.size :])) if self._records else None


def _run(ended: float, took: float) -> Run:
    if math.isnan(took):
        return Run(ended, None, None)
    return Run(ended, abs(took), math.copysign(1.0, took) > 0)

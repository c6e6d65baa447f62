"""What a node tells the others of an edit that it runs and has not published, such as an emergency fix.

etcd gets no text of it, but enough to tell whether a version keeps it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from keepalive_py.config.differences import Difference, parse_difference
from keepalive_py.system.stored import Json, typed

__all__ = ["FIELD", "MAX_DESCRIBED", "RunningEdit"]

FIELD: Final = "version_edit"  # in the description of a node
MAX_DESCRIBED: Final = 100  # files, and differences


class RunningEdit(NamedTuple):
    """`files` has the `blob_id` of each edited file, by its name in a version.

    `differences` is None if they are too many, do not cover the edit, or are not known yet. Then only the
    same texts keep it. `is_partial` says that there are further files.
    """

    files: Mapping[str, str]
    differences: tuple[Difference, ...] | None = None
    is_partial: bool = False

    def as_json(self) -> Json:
        rows = None
        if self.differences is not None:
            rows = [
                [list(part) if isinstance(part, tuple) else part for part in row] for row in self.differences
            ]
        return {"files": dict(self.files), "differences": rows, "is_partial": self.is_partial}

    @classmethod
    def parse(cls, value: Json) -> RunningEdit:
        rows = value["differences"]
        return cls(
            {name: typed(blob, str) for name, blob in typed(value["files"], dict).items()},
            None if rows is None else tuple(parse_difference(row[:5], row[5]) for row in typed(rows, list)),
            typed(value["is_partial"], bool),
        )

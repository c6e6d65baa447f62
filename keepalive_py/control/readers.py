"""What callers who are no operators get of the answers about the configuration. Pure."""

from __future__ import annotations

from keepalive_py.config.arguments import change_for_readers
from keepalive_py.shapes import Json

__all__ = ["without_arguments"]

DIFFS = ("changes", "last_plan")  # the fields with lines of `config diff`. No other text has arguments.


def without_arguments(answer: Json) -> Json:
    return {
        **answer,
        **{name: list(map(change_for_readers, answer[name])) for name in DIFFS if name in answer},
    }

"""Decode the daemon's JSON replies so that a missing field is harmless.

The daemon may be of another release than the command. A field that it does not send reads as MISSING, which
is printed as `?`, and fields that the command does not know are ignored. So no command has to know which
release added a field.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, Final

__all__ = ["MISSING", "Missing", "decode_reply"]


class Missing:
    """Stands for the value of a missing field. It is false, empty, 0 and printed as `?`.

    Indexing and most arithmetic give the same object again, so an expression on a missing field does not
    raise. Addition gives the other operand, and every ordering comparison is false.
    """

    def __getitem__(self, _key: object) -> Missing:
        return self

    def get(self, _key: object, _default: object = None) -> Missing:
        return self

    def items(self) -> tuple[()]:
        return ()

    keys = values = items

    def __iter__(self) -> Iterator[Missing]:
        return iter(())

    def __len__(self) -> int:
        return 0

    def __float__(self) -> float:
        return 0.0

    def __int__(self) -> int:
        return 0

    def __str__(self) -> str:
        return "?"

    def __format__(self, _format: str) -> str:
        return "?"

    def __add__(self, other: Any) -> Any:
        return other

    __radd__ = __add__

    def __sub__(self, _other: object) -> Missing:
        return self

    __rsub__ = __mul__ = __rmul__ = __truediv__ = __rtruediv__ = __sub__

    def __lt__(self, _other: object) -> bool:
        return False

    __gt__ = __le__ = __ge__ = __lt__


MISSING: Final = Missing()


class Reply(dict[str, Any]):
    """A JSON object in which `reply[key]` is MISSING for an absent key. `get` still returns None."""

    def __missing__(self, _key: str) -> Missing:
        return MISSING


def decode_reply(data: bytes) -> Any:
    """Decode JSON. Raises ValueError."""
    return json.loads(data, object_hook=Reply)

"""The one way to encode and decode stored data: files of the state directory, and values in etcd.

Each is a JSON object with the version of its format. A new field needs no new version, since readers ignore
fields that they do not know. Any other change needs one, and a migration from the version before.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar

__all__ = ["DAMAGED", "NEWER", "Format", "Json", "Unreadable", "parse_each", "renamed", "typed"]

Json = dict[str, Any]
T = TypeVar("T")

DAMAGED: Final = "damaged"
NEWER: Final = "newer"
PARSE_ERRORS: Final = (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError)


class Unreadable(Exception):
    """Stored data is DAMAGED or NEWER. `rest` is the part that could be read, or None."""

    def __init__(self, kind: str, detail: str, rest: Any = None) -> None:
        super().__init__(f"{'damaged' if kind == DAMAGED else 'written by a newer version'} ({detail})")
        self.kind = kind
        self.rest = rest


@dataclass(frozen=True)
class Format:
    """The versioned format of one file or etcd key.

    `name` is the name of the file or key, and `marker` that of the field with the version. `migrations[N]`
    converts version N to N + 1; a step that changes nothing has no entry.

    Data without the marker is read as version 1. But files of version 2 were also written without it at
    first, so `migrations[1]` may get data of version 2, and has to leave that as it is.
    """

    name: str
    version: int
    migrations: Mapping[int, Callable[[Json], Json]] = field(default_factory=dict)
    marker: str = "format_version"

    def named(self, name: str) -> Format:
        """Return the same format for another file."""
        return type(self)(name, self.version, self.migrations, self.marker)

    def encode(self, value: Mapping[str, Any], indent: int | None = None) -> str:
        return json.dumps({self.marker: self.version, **value}, indent=indent)

    def decode(self, content: str | bytes, parse: Callable[[Json], T]) -> T:
        """Bring the data to the present version and parse it. Raises Unreadable.

        `parse` gets the object without its marker, and raises one of PARSE_ERRORS if it is invalid."""
        try:
            value = typed(json.loads(content), dict)
            version = self.pop_version(value)
            if version > self.version:
                raise Unreadable(NEWER, f"format {version}, this program reads up to {self.version}")
            for step in range(version, self.version):
                if step in self.migrations:
                    value = self.migrations[step](value)
            return parse(value)
        except PARSE_ERRORS as error:
            raise Unreadable(DAMAGED, _describe(error)) from None

    def pop_version(self, value: Json) -> int:
        version = typed(value.pop(self.marker, 1), int)
        if version < 1:
            raise ValueError(f"{version} is not a version")
        return version


def typed(value: object, kind: type[T]) -> T:
    """Return a JSON value if it has this type. Raises TypeError."""
    if not isinstance(value, kind) or (isinstance(value, bool) and kind is not bool):
        raise TypeError(f"expected {kind.__name__}, found {type(value).__name__}")
    return value


def parse_each(entries: Iterable[Any], parse: Callable[[Any], T | None]) -> list[T]:
    """Parse entries that are independent of each other, so that one bad entry does not lose the others.

    If `parse` fails or returns None for some entries, raise Unreadable with the list of the valid ones as its
    `rest`. Callers use `rest` in place of the parser's result, so this call has to be the parser's last step.
    """
    valid: list[T] = []
    invalid = 0
    for entry in entries:
        try:
            parsed = parse(entry)
        except PARSE_ERRORS:
            parsed = None
        if parsed is None:
            invalid += 1
        else:
            valid.append(parsed)
    if invalid:
        raise Unreadable(DAMAGED, f"{invalid} of {invalid + len(valid)} entries are invalid", valid)
    return valid


def renamed(value: Any, **new_names: str) -> Any:
    """Return a JSON object with renamed fields: `since="created_at"` renames `since` to `created_at`.

    A value that is not an object is returned as it is.
    """
    if not isinstance(value, dict):
        return value
    return {new_names.get(name, name): content for name, content in value.items()}


def _describe(error: Exception) -> str:
    if isinstance(error, json.JSONDecodeError):
        return f"not JSON at line {error.lineno}"
    text = f"{error} is missing or unknown" if isinstance(error, KeyError) else str(error)
    return text[:100].encode("ascii", "backslashreplace").decode()

"""Parse the JSON values of etcd keys, and report the bad ones as problems.

A value that this node cannot read stays in etcd, and changes nothing on this node.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import fields
from functools import partial
from itertools import islice
from typing import Any, Final, Generic, TypeVar

from keepalive_py.config.language.spelling import nearest
from keepalive_py.control.http.errors import ApiError
from keepalive_py.control.http.fields import Field
from keepalive_py.health.override import as_time
from keepalive_py.printable import printable
from keepalive_py.problem import Problem
from keepalive_py.system import log
from keepalive_py.system.stored import NEWER, Format, Json, Unreadable, typed

__all__ = ["SINGLE_KEY", "Keys", "find_mistakes", "parse_record"]

T = TypeVar("T")

# A key is named by what follows the prefix of its kind. The only key of a kind is the prefix itself.
SINGLE_KEY: Final = ""
MAX_PROBLEMS: Final = 20  # for each kind of key
# The types of a record's fields, by annotation. `from __future__ import annotations` makes those strings.
FIELD_TYPES: Final[dict[Any, type]] = {"str": str, "int": int, "bool": bool}


class Keys(Generic[T]):
    """The parser for one kind of key, such as `overrides/`.

    `kind` decodes the JSON and converts older versions of it. `kind.name` is the prefix, `overrides/`.

    `parse` gets the name of a key and its JSON value. `lint` gets the same, and yields warnings about fields
    that may not have the intended effect. `unreadable` has the errors of the values that are damaged or from
    a newer release, by the name of their key. `problems` reports both the warnings and these errors.
    """

    def __init__(
        self,
        kind: Format,
        parse: Callable[[str, Json], T],
        lint: Callable[[str, Json], Iterable[str]] = lambda name, value: (),
    ) -> None:
        self.unreadable: dict[str, Unreadable] = {}
        self._warnings: dict[str, str] = {}
        self._kind = kind
        self._parse = parse
        self._lint = lint

    def clear(self) -> None:
        self.unreadable.clear()
        self._warnings.clear()

    def read(self, name: str, text: str | None) -> T | None:
        """Parse a value, and replace the key's errors and warnings.

        `text` is None for a deleted key. Return None for such a key, and for an unreadable value.
        """
        self.unreadable.pop(name, None)
        self._warnings.pop(name, None)
        if text is None:
            return None
        try:
            return self._kind.decode(text or "{}", partial(self._parse_and_lint, name))
        except Unreadable as error:
            self.unreadable[name] = error
            log.frequent_condition(
                "stored_data_unreadable",
                f"Cluster: the value of {self._kind.name}{name} is {error}, ignoring it",
            )
            return None

    def _parse_and_lint(self, name: str, value: Json) -> T:
        parsed = self._parse(name, value)
        warnings = "; ".join(self._lint(name, value))
        if warnings:
            self._warnings[name] = warnings
        return parsed

    def problems(self, prefix: str) -> Iterator[Problem]:
        """Yield the warnings and errors. `prefix` is the cluster's own, which precedes that of the kind."""
        for name, warnings in islice(self._warnings.items(), MAX_PROBLEMS):
            where = printable(f"{prefix}{self._kind.name}{name}")
            what = "a key in etcd may not have the effect that was meant"
            yield Problem(
                "etcd_key_doubtful", what, where, printable(warnings), "correct the key with etcdctl"
            )
        for name, error in islice(self.unreadable.items(), MAX_PROBLEMS):
            remedy = "upgrade this node" if error.kind == NEWER else "correct or delete the key with etcdctl"
            yield Problem(
                "stored_data_unreadable",
                "this node cannot read the value in etcd",
                where=printable(f"{prefix}{self._kind.name}{name}"),
                evidence=printable(str(error)),
                remedy=remedy,
            )


def find_mistakes(value: Json, checks: Iterable[Field]) -> Iterator[str]:
    """Validate fields as the control API would, and yield its messages. Also yield likely typos of names."""
    by_name = {field.name: field for field in checks}
    for name, content in value.items():
        if name in by_name:
            try:
                by_name[name].checked(content)
            except ApiError as error:
                yield error.message
        else:
            meant = nearest(name.lower(), by_name)
            if meant and meant not in value:
                yield f"`{name}` is not a known field: did you mean `{meant}`?"


def parse_record(kind: type[T], value: Json) -> T:
    """Return a dataclass of simple fields. Fields that a newer version has added are ignored."""
    known = [field for field in fields(kind) if field.name in value]  # type: ignore[arg-type]
    return kind(**{field.name: _checked(value[field.name], field.type) for field in known})


def _checked(value: Any, annotation: object) -> Any:
    """Return `value` if it has the annotated type, or raise an error that makes the key unreadable."""
    # The records have floats only for Unix times.
    return as_time(value) if annotation == "float" else typed(value, FIELD_TYPES[annotation])

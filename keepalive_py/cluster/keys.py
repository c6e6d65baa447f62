"""The values in etcd as stored data. One that this node cannot read stays there, and changes nothing here."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, Final, Generic, TypeVar

from keepalive_py.dataclasses import fields
from keepalive_py.problem import Problem
from keepalive_py.system import log
from keepalive_py.system.stored import NEWER, Format, Json, Unreadable, typed

__all__ = ["Keys", "parse_record"]

T = TypeVar("T")

MAX_PROBLEMS: Final = 20  # for each kind of key
FIELD_TYPES: Final[dict[Any, type]] = {"str": str, "int": int, "bool": bool}


class Keys(Generic[T]):
    """Reads the keys of one kind. `unreadable` has the errors of those that are damaged or newer, by name."""

    def __init__(self, kind: Format, parse: Callable[[str, Json], T]) -> None:
        self.unreadable: dict[str, Unreadable] = {}
        self._kind = kind
        self._parse = parse

    def read(self, name: str, text: str | None) -> T | None:
        """Return None for a key that is deleted or unreadable."""
        self.unreadable.pop(name, None)
        if text is None:
            return None
        try:
            return self._kind.decode(text or "{}", lambda value: self._parse(name, value))
        except Unreadable as error:
            self.unreadable[name] = error
            log.frequent_condition(
                "stored_data_unreadable",
                f"Cluster: the value of {self._kind.name}{name} is {error}, ignoring it",
            )
            return None

    def problems(self, prefix: str) -> Iterator[Problem]:
        for name, error in islice(self.unreadable.items(), MAX_PROBLEMS):
            yield Problem(
                "stored_data_unreadable",
                "this node cannot read the value in etcd",
                where=f"{prefix}{self._kind.name}{name}",
                evidence=str(error),
                remedy="upgrade this node"
                if error.kind == NEWER
                else "correct or delete the key with etcdctl",
            )


def parse_record(kind: type[T], value: Json) -> T:
    """Return a dataclass of simple fields. Fields that a newer version has added are ignored."""
    known = [field for field in fields(kind) if field.name in value]  # type: ignore[arg-type]
    return kind(**{field.name: _checked(value[field.name], field.type) for field in known})


def _checked(value: Any, annotation: object) -> Any:
    return float(value) if annotation == "float" else typed(value, FIELD_TYPES[annotation])

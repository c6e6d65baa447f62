"""Helpers that keep renamed Python names working: attributes, keyword arguments and string values. Pure.

The test kit and the daemon's `Options` apply them to their public classes, with the tables of
`aliases.names`. So code that users wrote for an earlier release still runs.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any, TypeVar, cast

T = TypeVar("T")
Names = Mapping[str, str]  # former name: present name


class Member:
    """A descriptor that forwards a former attribute or method name to the present name.

    It looks the present name up at each access, so it also finds the override of a subclass."""

    def __init__(self, present: str) -> None:
        self.present = present

    def __get__(self, instance: object, owner: type) -> Any:
        return getattr(owner if instance is None else instance, self.present)

    def __set__(self, instance: object, value: object) -> None:
        setattr(instance, self.present, value)


class Word(str):
    """A string that also compares equal to its former spelling.

    For example, `Word("blackhole")` can equal "deaf", so an old assertion in a user's test still passes."""

    former = ""

    def __eq__(self, other: object) -> bool:
        return other in (str(self), self.former)

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = str.__hash__


def word(text: str, names: Names) -> str:
    """Return the present spelling of `text`. If it was renamed, the result also equals the former one."""
    for former, present in names.items():
        if text in (former, present):
            renamed = Word(present)
            renamed.former = former
            return renamed
    return text


def add_members(owner: type, names: Names) -> None:
    """Add the former names of attributes and methods to the class `owner`."""
    for former, present in names.items():
        setattr(owner, former, Member(present))


def with_former_arguments(function: Callable[..., T], names: Names) -> Callable[..., T]:
    """Wrap `function` so that it also accepts the former names of its keyword arguments."""

    @functools.wraps(function)
    def call(*args: Any, **keywords: Any) -> T:
        return function(*args, **_rename_arguments(keywords, names))

    return call


def with_former_fields(names: Names) -> Callable[[type[T]], type[T]]:
    """Return a class decorator for a dataclass with renamed fields.

    The decorator returns a subclass of the same name. Its constructor and its attributes accept the former
    names too."""

    def decorate(base: type[T]) -> type[T]:
        def initialize(self: T, **fields: Any) -> None:
            base.__init__(self, **_rename_arguments(fields, names))

        namespace = {
            "__slots__": (),
            "__init__": initialize,
            "__module__": base.__module__,
            "__doc__": base.__doc__,
        }
        derived = type(base.__name__, (base,), namespace)
        add_members(derived, names)
        return cast("type[T]", derived)

    return decorate


def _rename_arguments(keywords: dict[str, Any], names: Names) -> dict[str, Any]:
    """Rename former keyword arguments in place, and return `keywords`.

    If both names are given, the value of the former name is used: `dataclasses.replace(x, former=new)` also
    passes the present name, with the old value."""
    for former in names.keys() & keywords.keys():
        keywords[names[former]] = keywords.pop(former)
    return keywords

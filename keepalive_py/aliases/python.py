"""Give classes, functions and words their former names. Pure."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any, TypeVar, cast

T = TypeVar("T")
Names = Mapping[str, str]  # the present name by the former one


class Member:
    """A second name of a method or attribute. It follows overrides of subclasses."""

    def __init__(self, present: str) -> None:
        self.present = present

    def __get__(self, instance: object, owner: type) -> Any:
        return getattr(owner if instance is None else instance, self.present)

    def __set__(self, instance: object, value: object) -> None:
        setattr(instance, self.present, value)


class Word(str):
    """A value that also equals its former name, for the assertions in users' tests."""

    former = ""

    def __eq__(self, other: object) -> bool:
        return other in (str(self), self.former)

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = str.__hash__


def word(text: str, names: Names) -> str:
    """Return the present name for a former or present one."""
    for former, present in names.items():
        if text in (former, present):
            both = Word(present)
            both.former = former
            return both
    return text


def add_members(owner: type, names: Names) -> None:
    for former, present in names.items():
        setattr(owner, former, Member(present))


def with_former_arguments(function: Callable[..., T], names: Names) -> Callable[..., T]:
    @functools.wraps(function)
    def call(*args: Any, **keywords: Any) -> T:
        return function(*args, **_present(keywords, names))

    return call


def with_former_fields(names: Names) -> Callable[[type[T]], type[T]]:
    """Return a decorator that lets a dataclass take and show fields under their former names."""

    def decorate(base: type[T]) -> type[T]:
        def initialize(self: T, **fields: Any) -> None:
            base.__init__(self, **_present(fields, names))

        space = {
            "__slots__": (),
            "__init__": initialize,
            "__module__": base.__module__,
            "__doc__": base.__doc__,
        }
        derived = type(base.__name__, (base,), space)
        add_members(derived, names)
        return cast("type[T]", derived)

    return decorate


def _present(keywords: dict[str, Any], names: Names) -> dict[str, Any]:
    """A former name wins: dataclasses.replace passes the present one with its old value."""
    for former in names.keys() & keywords.keys():
        keywords[names[former]] = keywords.pop(former)
    return keywords

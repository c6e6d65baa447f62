"""What the tables share. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, TypeVar

from keepalive_py.net import Address
from keepalive_py.wire.agentx import Oid, Type

R = TypeVar("R")

KEEPALIVED: Final = (1, 3, 6, 1, 4, 1, 9586, 100, 5)
GLOBAL, VRRP, CHECK = (*KEEPALIVED, 1), (*KEEPALIVED, 2), (*KEEPALIVED, 3)
INTEGER, STRING, GAUGE = Type.INTEGER, Type.STRING, Type.GAUGE
SCALAR: Final[Oid] = (0,)


def truth(value: object) -> int:
    return 1 if value else 2


def address_type(address: Address | None) -> int | None:
    return None if address is None else 1 if address.version == 4 else 2


def numbered(rows: Iterable[R]) -> dict[Oid, R]:
    return {(number,): row for number, row in enumerate(rows, 1)}


def nested(groups: Iterable[Iterable[R]]) -> dict[Oid, R]:
    """Index rows by the number of their group and their number in it."""
    return {(outer, inner): row for outer, rows in enumerate(groups, 1) for inner, row in enumerate(rows, 1)}

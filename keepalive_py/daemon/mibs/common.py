"""The constants and helpers that the SNMP tables share. Pure.

A table is described by its `Columns`: a mapping from the column's number in the MIB to its type and a
function that reads the value from a row. A function that returns None leaves the object out.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, TypeVar

from keepalive_py.net import Address
from keepalive_py.wire.agentx import Oid, Type

R = TypeVar("R")

KEEPALIVED: Final = (1, 3, 6, 1, 4, 1, 9586, 100, 5)
GLOBAL = (*KEEPALIVED, 1)
VRRP = (*KEEPALIVED, 2)
CHECK = (*KEEPALIVED, 3)
INTEGER = Type.INTEGER
STRING = Type.STRING
GAUGE = Type.GAUGE
SCALAR: Final[Oid] = (0,)  # the index of an object that is in no table
# The two values of a TruthValue.
TRUE: Final = 1
FALSE: Final = 2


def truth(value: object) -> int:
    """Encode a TruthValue."""
    return TRUE if value else FALSE


def address_type(address: Address | None) -> int | None:
    """Encode an InetAddressType: 1 is IPv4, and 2 is IPv6."""
    if address is None:
        return None
    return 1 if address.version == 4 else 2


def numbered(rows: Iterable[R]) -> dict[Oid, R]:
    """Index rows by their number, from 1."""
    return {(number,): row for number, row in enumerate(rows, 1)}


def nested(groups: Iterable[Iterable[R]]) -> dict[Oid, R]:
    """Index rows by the number of their group and their number in it, both from 1."""
    indexed: dict[Oid, R] = {}
    for group_number, rows in enumerate(groups, 1):
        for row_number, row in enumerate(rows, 1):
            indexed[group_number, row_number] = row
    return indexed

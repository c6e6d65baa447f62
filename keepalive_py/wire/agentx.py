"""The messages of AgentX (RFC 2741) that a subagent sends and receives. Pure.

The decoders accept both byte orders. The encoders always use network byte order. Sizes are in bytes:

    header    version 1 | PDU type 1 | flags 1 | unused 1 | session 4 | transaction 4 | packet 4 | length 4
    OID       count 1 | prefix 1 | include 1 | unused 1 | `count` numbers of 4 each
    string    length 4 | bytes, padded to a multiple of 4
    variable  type 2 | unused 2 | OID | value
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Iterable
from typing import Final, NamedTuple

from keepalive_py.errors import WireError

Oid = tuple[int, ...]
Value = int | bytes | Oid | None

HEADER_SIZE: Final = 20
MAX_PAYLOAD: Final = 1 << 20  # SNMP messages are far smaller
HAS_CONTEXT: Final = 0x08  # flags of the header
NETWORK_ORDER: Final = 0x10
INTERNET: Final = (1, 3, 6, 1)  # an OID with a prefix field begins with these numbers
DEFAULT_PRIORITY: Final = 127
UINT32: Final = (1 << 32) - 1
UINT64: Final = (1 << 64) - 1


class Pdu(enum.IntEnum):
    OPEN = 1
    CLOSE = 2
    REGISTER = 3
    GET = 5
    GET_NEXT = 6
    GET_BULK = 7
    TEST_SET = 8
    COMMIT_SET = 9
    UNDO_SET = 10
    CLEANUP_SET = 11
    NOTIFY = 12
    PING = 13
    RESPONSE = 18


class Type(enum.IntEnum):
    INTEGER = 2
    STRING = 4
    NULL = 5
    OID = 6
    IP_ADDRESS = 64
    COUNTER32 = 65
    GAUGE = 66
    TIME_TICKS = 67
    OPAQUE = 68
    COUNTER64 = 70
    NO_SUCH_OBJECT = 128
    NO_SUCH_INSTANCE = 129
    END_OF_VIEW = 130


class Error(enum.IntEnum):
    NONE = 0
    GENERAL = 5
    WRONG_TYPE = 7
    WRONG_VALUE = 10
    NO_CREATION = 11
    COMMIT_FAILED = 14
    UNDO_FAILED = 15
    NOT_WRITABLE = 17
    UNSUPPORTED_CONTEXT = 262
    DUPLICATE_REGISTRATION = 263


# The `struct` format of each numeric type.
NUMBERS: Final[dict[int, str]] = {
    Type.INTEGER: "i", Type.COUNTER32: "I", Type.GAUGE: "I", Type.TIME_TICKS: "I", Type.COUNTER64: "Q",
}  # fmt: skip
STRINGS: Final = (Type.STRING, Type.IP_ADDRESS, Type.OPAQUE)
EMPTY: Final = (Type.NULL, Type.NO_SUCH_OBJECT, Type.NO_SUCH_INSTANCE, Type.END_OF_VIEW)


class Header(NamedTuple):
    pdu: int
    flags: int = NETWORK_ORDER
    session: int = 0
    transaction: int = 0
    packet: int = 0
    length: int = 0


class Variable(NamedTuple):
    oid: Oid
    type: int
    value: Value = None


class Range(NamedTuple):
    """A search range: the OIDs from `start` up to `end`, exclusive. An empty `end` means no limit."""

    start: Oid
    includes_start: bool
    end: Oid


def decode_header(data: bytes) -> Header:
    if len(data) != HEADER_SIZE or data[0] != 1:
        raise WireError("not a header of AgentX version 1")
    header = Header(*struct.unpack("!xBBx4I" if data[2] & NETWORK_ORDER else "<xBBx4I", data))
    if header.length > MAX_PAYLOAD:
        raise WireError(f"a message of {header.length} bytes")
    return header


class Payload:
    """Reads the fields of a message in order. The methods raise WireError."""

    __slots__ = ("_offset", "_data", "_order")

    def __init__(self, header: Header, data: bytes) -> None:
        self._order = "!" if header.flags & NETWORK_ORDER else "<"
        self._data = data
        self._offset = 0  # the offset of the next field

    def numbers(self, layout: str) -> tuple[int, ...]:
        layout = self._order + layout
        try:
            values = struct.unpack_from(layout, self._data, self._offset)
        except struct.error:
            raise WireError("a message ends too early") from None
        self._offset += struct.calcsize(layout)
        return values

    def ranges(self) -> list[Range]:
        ranges = []
        while self._offset < len(self._data):
            start, includes_start = self._oid()
            end, _ = self._oid()
            ranges.append(Range(start, includes_start, end))
        return ranges

    def variables(self) -> list[Variable]:
        variables = []
        while self._offset < len(self._data):
            (kind,) = self.numbers("H2x")
            oid, _ = self._oid()
            variables.append(Variable(oid, kind, self._value(kind)))
        return variables

    def _oid(self) -> tuple[Oid, bool]:
        """Read an OID, and return it with its flag `include`.

        A prefix other than 0 stands for 1.3.6.1.PREFIX: prefix 4 and the numbers 1, 9 give 1.3.6.1.4.1.9.
        """
        count, prefix, include = self.numbers("BBBx")
        oid = self.numbers(f"{count}I")
        if prefix:
            oid = (*INTERNET, prefix, *oid)
        return oid, bool(include)

    def _value(self, kind: int) -> Value:
        if kind in NUMBERS:
            return self.numbers(NUMBERS[kind])[0]
        if kind in STRINGS:
            (length,) = self.numbers("I")
            start = self._offset
            padding = -length % 4
            self.numbers(f"{length + padding}x")  # skips the string, and checks that it is complete
            return self._data[start : start + length]
        if kind == Type.OID:
            return self._oid()[0]
        if kind not in EMPTY:
            raise WireError(f"a value of the unknown type {kind}")
        return None


def encode(header: Header, payload: bytes) -> bytes:
    ids = header.session, header.transaction, header.packet
    return struct.pack("!BBBx4I", 1, header.pdu, NETWORK_ORDER, *ids, len(payload)) + payload


def encode_oid(oid: Oid) -> bytes:
    return struct.pack(f"!B3x{len(oid)}I", len(oid), *oid)


def encode_string(text: bytes) -> bytes:
    return struct.pack("!I", len(text)) + text + bytes(-len(text) % 4)


def encode_variables(variables: Iterable[Variable]) -> bytes:
    return b"".join(
        [struct.pack("!H2x", kind) + encode_oid(oid) + _value(kind, value) for oid, kind, value in variables]
    )


def _value(kind: int, value: Value) -> bytes:
    """Encode a value. A counter that is too large wraps around, and other numbers saturate (RFC 2578)."""
    if isinstance(value, int):
        if kind == Type.INTEGER:
            return struct.pack("!i", max(-(1 << 31), min(value, (1 << 31) - 1)))
        if kind == Type.COUNTER64:
            return struct.pack("!Q", value & UINT64)
        return struct.pack("!I", max(0, min(value, UINT32)) if kind == Type.GAUGE else value & UINT32)
    if isinstance(value, bytes):
        return encode_string(value)
    return b"" if value is None else encode_oid(value)


def open_payload(timeout: int, description: str) -> bytes:
    """Encode the payload of an Open PDU. The master agent will wait `timeout` seconds for our answers."""
    return struct.pack("!B3x", timeout) + encode_oid(()) + encode_string(description.encode())


def register_payload(subtree: Oid) -> bytes:
    # The zero bytes mean: the session's timeout applies, and this is one subtree and not a range.
    return struct.pack("!xB2x", DEFAULT_PRIORITY) + encode_oid(subtree)


def response(request: Header, variables: Iterable[Variable] = (), error: int = 0, index: int = 0) -> bytes:
    """Encode the Response PDU for a request. `index` is the position of the variable in error, from 1."""
    header = Header(Pdu.RESPONSE, NETWORK_ORDER, request.session, request.transaction, request.packet)
    # The four zero bytes are sysUpTime, which matters only in the master agent's responses.
    return encode(header, struct.pack("!4xHH", error, index) + encode_variables(variables))

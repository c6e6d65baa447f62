"""The filters of the doctor's packet sockets, in classic BPF (socket(7), SO_ATTACH_FILTER).

The sockets have the type SOCK_DGRAM, so offset 0 is the start of the IP header. In a listing, a string is a
label. A test jumps to the label `then` or `otherwise`, and without one goes on with the next instruction.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from keepalive_py.kernel.raw_tcp import Instruction
from keepalive_py.wire import tcp, vrrp
from keepalive_py.wire.probes import ETHERTYPE, ETHERTYPE_ARP, ICMP, ICMP6, TCP

Program = tuple[Instruction, ...]


class _Op(NamedTuple):
    code: int
    operand: int = 0
    then: str = ""
    otherwise: str = ""


# Opcodes of linux/filter.h.
GOTO: Final = 0x05
IF_EQUAL: Final = 0x15
IF_AT_LEAST: Final = 0x35
IF_ANY_BIT: Final = 0x45
AND: Final = 0x54
RETURN: Final = 0x06  # the operand is the number of bytes to pass

LOAD_ETHERTYPE: Final = _Op(0x28, 0xFFFFF000)  # ldh proto
LOAD_IPV4_PROTOCOL: Final = _Op(0x30, 9)  # ldb [9]
LOAD_IPV6_NEXT_HEADER: Final = _Op(0x30, 6)  # ldb [6]
SKIP_IPV4_HEADER: Final = _Op(0xB1)  # ldx 4 * ([0] & 0xf)
SKIP_IPV6_HEADER: Final = _Op(0x01, 40)  # ldx #40
LOAD_DESTINATION_PORT: Final = _Op(0x48, 2)  # ldh [x + 2]
LOAD_TCP_FLAGS: Final = _Op(0x50, 13)  # ldb [x + 13]


def icmp(snap_bytes: int) -> Program:
    """Pass ICMP and ICMPv6."""
    listing = (
        LOAD_ETHERTYPE,
        _Op(IF_EQUAL, ETHERTYPE[4], otherwise="ipv6"),
        LOAD_IPV4_PROTOCOL,
        _Op(IF_EQUAL, ICMP, then="pass", otherwise="drop"),
        "ipv6",
        _Op(IF_EQUAL, ETHERTYPE[6], otherwise="drop"),
        LOAD_IPV6_NEXT_HEADER,
        _Op(IF_EQUAL, ICMP6, then="pass", otherwise="drop"),
    )
    return _assemble(listing, snap_bytes)


def adverts(snap_bytes: int) -> Program:
    """Pass VRRP, and for IPv4 also AH, which can wrap an advert."""
    listing = (
        LOAD_ETHERTYPE,
        _Op(IF_EQUAL, ETHERTYPE[4], otherwise="ipv6"),
        LOAD_IPV4_PROTOCOL,
        _Op(IF_EQUAL, vrrp.PROTOCOL_AH, then="pass", otherwise="vrrp"),
        "ipv6",
        _Op(IF_EQUAL, ETHERTYPE[6], otherwise="drop"),
        LOAD_IPV6_NEXT_HEADER,
        "vrrp",
        _Op(IF_EQUAL, vrrp.PROTOCOL_VRRP, then="pass", otherwise="drop"),
    )
    return _assemble(listing, snap_bytes)


def handshakes(snap_bytes: int) -> Program:
    """Pass TCP segments with SYN or RST."""
    listing = (
        LOAD_ETHERTYPE,
        _Op(IF_EQUAL, ETHERTYPE[4], otherwise="ipv6"),
        LOAD_IPV4_PROTOCOL,
        _Op(IF_EQUAL, TCP, otherwise="drop"),
        SKIP_IPV4_HEADER,
        _Op(GOTO, then="tcp"),
        "ipv6",
        _Op(IF_EQUAL, ETHERTYPE[6], otherwise="drop"),
        LOAD_IPV6_NEXT_HEADER,
        _Op(IF_EQUAL, TCP, otherwise="drop"),
        SKIP_IPV6_HEADER,
        "tcp",
        LOAD_TCP_FLAGS,
        _Op(IF_ANY_BIT, tcp.SYN | tcp.RST, then="pass", otherwise="drop"),
    )
    return _assemble(listing, snap_bytes)


def probe_answers(first_port: int, snap_bytes: int) -> Program:
    """Pass ARP, ICMP, and the resets and SYN-ACKs to ports from `first_port` on."""
    listing = (
        LOAD_ETHERTYPE,
        _Op(IF_EQUAL, ETHERTYPE_ARP, then="pass"),
        _Op(IF_EQUAL, ETHERTYPE[4], otherwise="ipv6"),
        LOAD_IPV4_PROTOCOL,
        _Op(IF_EQUAL, ICMP, then="pass"),
        _Op(IF_EQUAL, TCP, otherwise="drop"),
        SKIP_IPV4_HEADER,
        _Op(GOTO, then="tcp"),
        "ipv6",
        _Op(IF_EQUAL, ETHERTYPE[6], otherwise="drop"),
        LOAD_IPV6_NEXT_HEADER,
        _Op(IF_EQUAL, ICMP6, then="pass"),
        _Op(IF_EQUAL, TCP, otherwise="drop"),
        SKIP_IPV6_HEADER,
        "tcp",
        LOAD_DESTINATION_PORT,
        _Op(IF_AT_LEAST, first_port, otherwise="drop"),
        LOAD_TCP_FLAGS,
        _Op(IF_ANY_BIT, tcp.RST, then="pass"),
        _Op(AND, tcp.SYN | tcp.ACK),
        _Op(IF_EQUAL, tcp.SYN | tcp.ACK, then="pass", otherwise="drop"),
    )
    return _assemble(listing, snap_bytes)


def _assemble(listing: tuple[_Op | str, ...], snap_bytes: int) -> Program:
    """Append the exits "pass" and "drop", and turn each label into the number of instructions to skip."""
    ops: list[_Op] = []
    labels: dict[str, int] = {}
    listing += ("pass", _Op(RETURN, snap_bytes), "drop", _Op(RETURN, 0))
    for line in listing:
        if isinstance(line, str):
            labels[line] = len(ops)
        else:
            ops.append(line)
    program = []
    for next_index, op in enumerate(ops, start=1):
        if_true = labels[op.then] - next_index if op.then else 0
        if_false = labels[op.otherwise] - next_index if op.otherwise else 0
        if op.code == GOTO:  # its distance is the operand
            program.append((GOTO, 0, 0, if_true))
        else:
            program.append((op.code, if_true, if_false, op.operand))
    return tuple(program)

"""The socket filter: the kernel drops packets of other hosts before they wake this process.

Classic BPF (socket(7), SO_ATTACH_FILTER). A filter of a UDP socket sees the packet from the UDP header on;
SKF_NET_OFF of linux/filter.h reaches back to the IP header. The speaker repeats these checks, so a kernel
that refuses the filter only costs CPU time.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import chain
from typing import Final, NamedTuple

from keepalive_py.kernel.raw_tcp import DROP, PASS, Instruction, attach
from keepalive_py.net import Address, Family

__all__ = ["Peer", "Peers", "attach_filter", "build_filter"]

SO_DETACH_FILTER: Final = 27  # asm-generic/socket.h
NETWORK_HEADER: Final = 0xFFF00000  # SKF_NET_OFF, -0x100000
TTL_OFFSETS: Final = {Family.INET: 8, Family.INET6: 7}
SOURCE_OFFSETS: Final = {Family.INET: 12, Family.INET6: 8}
YOUR_DISCRIMINATOR_OFFSET: Final = 16  # behind 8 bytes of UDP header
# Opcodes of classic BPF. An instruction is (opcode, jump if true, jump if false, operand).
LOAD_BYTE: Final = 0x30
LOAD_WORD: Final = 0x20
JUMP: Final = 0x05
JUMP_EQUAL: Final = 0x15
JUMP_GREATER_OR_EQUAL: Final = 0x35
WORD_SIZE: Final = 4
# A filter is searched linearly, and its size counts against net.core.optmem_max (20 KiB on older kernels). So
# with more peers than this, the filter checks only the TTL.
MAX_PEERS: Final = 100


class Peer(NamedTuple):
    """A neighbor whose packets pass.

    They must have `discriminator` in the field Your Discriminator. If it is 0, that field is not checked.
    """

    address: Address
    discriminator: int = 0


Peers = Mapping[int, Iterable[Peer]]  # by the lowest TTL that their packets may arrive with


def attach_filter(sock: socket.socket, family: Family, peers: Peers) -> bool:
    """Replace the socket's filter atomically. If the kernel refuses, remove it and return False."""
    is_small = sum(1 for _ in chain.from_iterable(peers.values())) <= MAX_PEERS
    ttl_only: Peers = {min(peers): ()}
    programs = [build_filter(family, peers)] if is_small else []
    programs.append(build_filter(family, ttl_only))  # in case the kernel refuses the full filter
    for program in programs:
        try:
            attach(sock, program)
        except OSError:
            continue
        return True
    _detach(sock)
    return False


def _detach(sock: socket.socket) -> None:
    """Remove the old filter if there is one: it would drop the packets of new peers."""
    with suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, SO_DETACH_FILTER, 0)


def build_filter(family: Family, peers: Peers) -> list[Instruction]:
    """Return a program that passes the packets of these peers, if they have at least their group's TTL.

    A TTL with an empty group passes the packets of any host.
    """
    program: list[Instruction] = []
    for ttl, group in peers.items():
        matches: list[Instruction] = []
        for peer in group:
            matches += _match_peer(family, peer)
        if not matches:
            matches = [PASS]
        program += [
            (LOAD_BYTE, 0, 0, NETWORK_HEADER + TTL_OFFSETS[family]),
            # If the TTL is high enough, skip the next instruction, which jumps over this group's matches.
            (JUMP_GREATER_OR_EQUAL, 1, 0, ttl),
            (JUMP, 0, 0, len(matches)),  # conditional jumps reach only 255 instructions
            *matches,
        ]
    return [*program, DROP]


def _match_peer(family: Family, peer: Peer) -> list[Instruction]:
    """Return instructions that pass a packet of this peer, and continue behind them with any other packet."""
    source = NETWORK_HEADER + SOURCE_OFFSETS[family]
    packed = peer.address.packed
    words = [
        (source + offset, int.from_bytes(packed[offset : offset + WORD_SIZE], "big"))
        for offset in range(0, len(packed), WORD_SIZE)
    ]
    if peer.discriminator:
        words.insert(0, (YOUR_DISCRIMINATOR_OFFSET, peer.discriminator))
    program: list[Instruction] = [PASS]
    # The program is built back to front, so that each mismatch can jump over the rest. The last word of the
    # address is therefore compared first, which is where neighbors usually differ.
    for offset, word in words:
        program = [(LOAD_WORD, 0, 0, offset), (JUMP_EQUAL, 0, len(program), word), *program]
    return program

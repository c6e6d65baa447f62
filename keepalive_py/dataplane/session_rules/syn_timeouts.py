"""Redispatch by the kernel alone, for the nftables dataplane. Pure.

The dataplane chooses a server when conntrack creates an entry, and a repeated SYN follows that entry. If the
entry of an unanswered SYN expires before the client repeats it, the scheduler chooses again. So the client of
a silent server gets another one, even while the daemon is busy or stopped.

An answer that comes after its entry has expired is lost. So that a slow pool still serves every client, only
the first two entries of a connection expire early, when TCP repeats a SYN: after one second, and after two
more. The third entry has the usual timeout.

Two sets count the entries. They know a connection by the client's port and the sequence number, which all its
SYNs have in common. If two connections have the same, or a set is full, an entry only lasts longer.
"""

from __future__ import annotations

from typing import Final

from keepalive_py.config.model import VirtualServer
from keepalive_py.dataplane.nftables.support import HASHING
from keepalive_py.kernel.codecs import nft_expressions as rule
from keepalive_py.kernel.codecs.nft_objects import SET_DYNAMIC, SET_TIMEOUT, Objects, Set
from keepalive_py.net import Protocol

# Seconds for which the entry of an unanswered SYN lasts.
FIRST_TIMEOUT: Final = 1
SECOND_TIMEOUT: Final = 2

TRIED_ONCE: Final = "tried_once"
TRIED_TWICE: Final = "tried_twice"
# Seconds for which these sets remember a connection. Every connection is in the first, so its time is short.
ONCE_MEMORY: Final = 5
TWICE_MEMORY: Final = 130  # Linux repeats a SYN for 127 s

CONNECTION: Final = (rule.SOURCE_PORT, rule.SEQUENCE)
# The SYN proxy never repeats the SYN that it sends to a server. That SYN has a cookie as its acknowledgement.
IS_CLIENTS_SYN: Final = (
    rule.of_protocol(Protocol.TCP)
    + rule.tcp_flags(rule.SYN, rule.SYN | rule.ACK)
    + rule.load(rule.ACKNOWLEDGEMENT)
    + rule.compare(bytes(4))
)


def is_wanted(vs: VirtualServer) -> bool:
    """Return whether a service has `redispatch`, and its scheduler can give a client another server."""
    chooses_the_same = vs.persistence_timeout or vs.scheduler in HASHING or vs.scheduler == "fo"
    return vs.redispatch and not chooses_the_same and len(vs.real_servers) > 1


def add_rules(table: Objects, first_timeouts: bytes, second_timeouts: bytes) -> list[bytes]:
    """Add the sets to the table, and return the rules for the first packet of an entry.

    The arguments end a rule: they give the entry its timeouts. A later entry matches none of the rules."""
    for name in (TRIED_ONCE, TRIED_TWICE):
        table.sets[name] = Set(CONNECTION, flags=SET_DYNAMIC | SET_TIMEOUT)
    connection = rule.load(*CONNECTION)
    may_expire = IS_CLIENTS_SYN + connection + rule.is_not_in(TRIED_TWICE)
    first = connection + rule.is_not_in(TRIED_ONCE) + connection + rule.keep_in(TRIED_ONCE, ONCE_MEMORY)
    second = connection + rule.is_in(TRIED_ONCE) + connection + rule.keep_in(TRIED_TWICE, TWICE_MEMORY)
    return [may_expire + first + first_timeouts, may_expire + second + second_timeouts]

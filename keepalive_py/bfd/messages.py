"""The messages between the main process and the BFD process."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from keepalive_py.config.blocks.bfd_instance import BfdInstance
from keepalive_py.health.verdict import Verdict
from keepalive_py.net import Address

# Identifies a session in messages, because a reload can give its name to another session.
SessionKey = tuple[Address, Address | None, bool]


def key_of(instance: BfdInstance) -> SessionKey:
    return instance.neighbor, instance.source, instance.multihop


@dataclass(frozen=True, slots=True)
class Configure:
    """Run these instances and no others.

    `predecessor` is the inherited descriptor of the socket to a process whose sessions are to be continued.
    `is_replacement` says that the previous process has ended without telling the neighbors.
    """

    instances: Mapping[str, BfdInstance]
    predecessor: int | None = None
    is_replacement: bool = False


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """Asks for `Alive`."""


@dataclass(frozen=True, slots=True)
class Stop:
    """Tell the neighbors that the sessions are administratively down, and end."""


@dataclass(frozen=True, slots=True)
class GoOn:
    """An upgrade begins: answer with `Detached`, and run the sessions until the next program takes them."""


@dataclass(frozen=True, slots=True)
class Changed:
    session: SessionKey
    verdict: Verdict


@dataclass(frozen=True, slots=True)
class Alive:
    dropped_packets: Mapping[str, int]  # by reason, since the last such message


@dataclass(frozen=True, slots=True)
class Detached:
    """The last message. From now on the socket carries the requests of `system.succession`."""

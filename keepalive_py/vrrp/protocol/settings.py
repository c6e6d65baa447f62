"""The settings of one virtual router, with all defaults resolved. Pure."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import NamedTuple

from keepalive_py.dataclasses import dataclass
from keepalive_py.net import Address, Family

__all__ = [
    "OWNER_PRIORITY", "Authentication", "HmacSettings", "Identity", "Peer", "RouterSettings", "Tracked",
    "match_identities", "match_routers",
]  # fmt: skip

OWNER_PRIORITY = 255


class Authentication(enum.IntEnum):
    """Authentication types of RFC 2338, as in the packet."""

    NONE = 0
    PASS = 1
    AH = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class HmacSettings:
    """The settings of `auth_hmac`.

    An HMAC after each advert (`auth_hmac`). `window`: seconds by which clocks may differ, 0 if times are not
    compared. `signs`: own adverts have it. `is_required`: adverts without it are refused.
    """

    keys: tuple[tuple[int, bytes], ...]  # with their ID
    active_key: int
    window: int = 5
    signs: bool = True
    is_required: bool = True


@dataclass(frozen=True, slots=True)
class Peer:
    """A unicast peer. Its packets must arrive with a TTL in this range if sources are checked."""

    address: Address
    min_ttl: int = 0
    max_ttl: int = 255


@dataclass(frozen=True, slots=True)
class Tracked:
    """Something that an instance depends on. `kind` is the keyword without `track_`: interface, script, file,
    process or bfd. With weight 0 a failure is a fault, otherwise it changes the priority."""

    kind: str
    name: str
    weight: int = 0
    reverse: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class RouterSettings:
    """The settings of one virtual router. Times are in seconds."""

    name: str
    family: Family
    virtual_router_id: int
    interface: str
    version: int = 2
    priority: int = 100
    advert_interval: float = 1.0
    addresses: tuple[Address, ...] = ()  # in adverts
    starts_as_owner: bool = False  # takes over at once
    preempt: bool = True
    preempt_delay: float = 0.0
    yields_after_pause_to: int | None = None  # `timer_expired_backup`: the highest priority of the others
    authentication: Authentication = Authentication.NONE
    password: bytes = b""
    hmac: HmacSettings | None = None
    source: Address | None = None  # None: that of the interface
    tracks_source: bool = False  # without it on the host there is a fault
    group: Address | None = None  # None: unicast
    peers: tuple[Peer, ...] = ()
    ttl: int | None = None  # of unicast packets
    checks_source: bool = False
    checksum_without_pseudo_header: bool = False
    old_unicast_checksum: bool | None = None  # None: adapt to the peer
    old_checksum_group: Address | None = None  # what that checksum has as destination; None: the usual group
    down_timer_adverts: int = 3
    garp_delay: float = 5.0
    garp_repeat: int = 5
    garp_refresh: float = 0.0
    garp_refresh_repeat: int = 1
    garp_lower_prio_delay: float = 5.0
    garp_lower_prio_repeat: int = 5
    lower_prio_no_advert: bool = False
    higher_prio_send_advert: bool = False
    owner_ignores_adverts: bool = False
    tracks_own_interface: bool = True
    trackers: tuple[Tracked, ...] = ()
    startup_delay: float = 0.0

    @property
    def is_owner(self) -> bool:
        return self.priority == OWNER_PRIORITY

    @property
    def identity(self) -> Identity:
        number = f"{int(self.family)} {self.virtual_router_id} {self.interface}"
        return Identity(self.name, number, str(self.group or self.source))


class Identity(NamedTuple):
    """The key by which a reload or an upgrade recognises a router.

    `number` has family, VRID and interface: if it changes, this is another router. `name` and `place` (the
    multicast group or the unicast source) can change, and only tell apart routers with the same `number`.
    """

    name: str
    number: str
    place: str


def match_identities(before: Iterable[Identity], after: Sequence[Identity]) -> dict[str, str]:
    """Return the former name of each router that stays, by its name. The closest matches come first."""
    unmatched = {identity.name: identity for identity in before}
    former: dict[str, str] = {}
    for fields in (("name", "place"), ("place",), ("name",), ()):  # from the strictest match to the loosest
        key = attrgetter("number", *fields)
        candidates = {key(identity): name for name, identity in unmatched.items()}
        for identity in after:
            if identity.name not in former and key(identity) in candidates:
                former_name = candidates.pop(key(identity))
                del unmatched[former_name]
                former[identity.name] = former_name
    return former


def match_routers(before: Sequence[RouterSettings], after: Sequence[RouterSettings]) -> dict[str, str]:
    return match_identities((router.identity for router in before), [router.identity for router in after])

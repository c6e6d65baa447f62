"""The settings of one virtual router, with all defaults resolved. Pure."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import NamedTuple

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
    """The settings of `auth_hmac`, which appends an HMAC to each advert.

    - `window`: the seconds by which the clocks of the nodes may differ; 0 if times are not compared.
    - `signs`: our adverts get an HMAC.
    - `is_required`: received adverts without an HMAC are refused.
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
    """Something that an instance depends on.

    `kind` is the keyword without `track_` (interface, script, file, process or bfd), or `service` for a
    virtual server. With weight 0 a failure is a fault; any other weight changes the priority. `reverse`
    inverts the effect.
    """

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
    # Elections.
    # An owner (priority 255) starts as master, unless it has `state BACKUP` outside of strict mode.
    starts_as_owner: bool = False
    preempt: bool = True
    preempt_delay: float = 0.0
    # `timer_expired_backup`: a master becomes a backup if it has stalled for so long that a node with this
    # priority would have taken over. None: it stays master.
    yields_after_pause_to: int | None = None
    expects_failed_trackers: bool = (
        False  # by `expected_problem`: they do not keep it from relieving a master
    )
    # Authentication.
    authentication: Authentication = Authentication.NONE
    password: bytes = b""
    hmac: HmacSettings | None = None
    # The packets.
    source: Address | None = None  # None: the address of the interface
    tracks_source: bool = False  # it is a fault if the host does not have `source`
    group: Address | None = None  # the multicast group; None: unicast
    peers: tuple[Peer, ...] = ()
    ttl: int | None = None  # of unicast packets
    checks_source: bool = False
    checksum_without_pseudo_header: bool = False
    # keepalived up to 1.3.6 computes the checksum of unicast adverts with the multicast group as destination.
    # True: do the same. False: never. None: do so once a peer does.
    old_unicast_checksum: bool | None = None
    old_checksum_group: Address | None = None  # the group in that checksum; None: the standard group
    down_timer_adverts: int = 3  # the number of missed adverts after which a backup takes over
    # Gratuitous ARP: after a takeover, periodically, and after an advert with a lower priority.
    garp_delay: float = 5.0
    garp_repeat: int = 5
    garp_refresh: float = 0.0
    garp_refresh_repeat: int = 1
    garp_lower_prio_delay: float = 5.0
    garp_lower_prio_repeat: int = 5
    # A master's reaction to the adverts of other masters.
    lower_prio_no_advert: bool = False
    higher_prio_send_advert: bool = False
    owner_ignores_adverts: bool = False
    # Tracking and start.
    tracks_own_interface: bool = True
    trackers: tuple[Tracked, ...] = ()
    startup_delay: float = 0.0

    @property
    def is_owner(self) -> bool:
        return self.priority == OWNER_PRIORITY

    @property
    def identity(self) -> Identity:
        key = f"{int(self.family)} {self.virtual_router_id} {self.interface}"
        return Identity(self.name, key, str(self.group or self.source))


class Identity(NamedTuple):
    """What a reload or an upgrade recognises a router by.

    `key` has family, VRID and interface: if it changes, this is another router. `name` and `address` (the
    multicast group or the unicast source) can change, and only tell apart routers with the same `key`.
    """

    name: str
    key: str
    address: str


def match_identities(before: Iterable[Identity], after: Sequence[Identity]) -> dict[str, str]:
    """Match the routers of two configurations, and return the former name of each by its present name.

    Only routers with the same `key` can match. Among them, pairs with the same name and `address` are
    matched first, then those with the same `address`, then those with the same name, and then any. A new
    router is not in the result.
    """
    unmatched = {identity.name: identity for identity in before}
    former: dict[str, str] = {}
    for fields in (("name", "address"), ("address",), ("name",), ()):
        compared = attrgetter("key", *fields)
        candidates = {compared(identity): name for name, identity in unmatched.items()}
        for identity in after:
            if identity.name not in former and compared(identity) in candidates:
                former_name = candidates.pop(compared(identity))
                del unmatched[former_name]
                former[identity.name] = former_name
    return former


def match_routers(before: Sequence[RouterSettings], after: Sequence[RouterSettings]) -> dict[str, str]:
    return match_identities((router.identity for router in before), [router.identity for router in after])

"""States of a virtual router, reasons for their changes, refused adverts, and counters. Pure."""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass
from typing import Final

NEVER: Final = math.inf  # the time of something that is not scheduled
LEAVING_PRIORITY: Final = 254  # of the adverts of a master that is about to be drained


class RouterState(enum.IntEnum):
    """States, with the numbers of keepalived's dumps."""

    INIT = 0
    BACKUP = 1
    MASTER = 2
    FAULT = 3


class Reason(enum.Enum):
    """Why a router changed its state."""

    START = "start"
    NO_ADVERTS = "no adverts received"
    HIGHER_PRIORITY = "advert with higher priority"
    FAULT = "fault"
    RECOVERED = "fault ended"
    GROUP = "sync group"
    STATE_LOST = "address removed by another program"
    PAUSED = "host was paused"
    UPGRADE = "change during an upgrade"
    STOP = "stop"


@dataclass(slots=True)
class Statistics:
    """Counters since the start, with the names of keepalived's JSON."""

    advert_rcvd: int = 0
    advert_sent: int = 0
    become_master: int = 0
    release_master: int = 0
    packet_len_err: int = 0
    advert_interval_err: int = 0
    ip_ttl_err: int = 0
    invalid_type_rcvd: int = 0
    addr_list_err: int = 0
    invalid_authtype: int = 0
    authtype_mismatch: int = 0
    auth_failure: int = 0
    auth_ext_missing: int = 0
    auth_ext_malformed: int = 0
    auth_ext_unknown_key: int = 0
    auth_ext_invalid_hmac: int = 0
    auth_ext_stale: int = 0
    auth_ext_replay: int = 0
    pri_zero_rcvd: int = 0
    pri_zero_sent: int = 0


class RefusedAdvert(Exception):
    """A received advert is invalid, and is ignored.

    `counter` names the field of the router's `Statistics` to increase, or is "". `error` names the kind of
    the refusal, by default like `counter`. It also exists for kinds that have no such field, because the SNMP
    MIBs count them for all routers together.
    """

    def __init__(self, text: str, counter: str = "", error: str = "") -> None:
        super().__init__(text)
        self.counter = counter
        self.error = error or counter

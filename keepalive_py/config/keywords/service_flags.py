"""Schedulers and the flags of a virtual server. Pure."""

from __future__ import annotations

import enum
from typing import Any, Final

from keepalive_py.config.schema.declarations import BadValue, Check, Draft, Keyword, extra_keyword
from keepalive_py.config.schema.value_types import Flag

__all__ = ["FLAG_KEYWORDS", "OTHER_SCHEDULERS", "PLAIN_FLAGS", "SCHEDULERS", "SchedulerFlag"]

SCHEDULERS: Final = (
    "rr", "wrr", "lc", "wlc", "lblc", "sh", "mh",
    "dh", "fo", "ovf", "lblcr", "sed", "nq", "twos",
)  # fmt: skip
OTHER_SCHEDULERS: Final = ("conhash",)  # of DPVS
HASHING: Final = ("sh", "mh")


class SchedulerFlag(enum.IntFlag):
    """Flags of a virtual server: IP_VS_SVC_F_* of linux/ip_vs.h."""

    NONE = 0
    PERSISTENT = 0x01
    ONE_PACKET = 0x04
    SCHED1 = 0x08
    SCHED2 = 0x10
    SCHED3 = 0x20


def sets_flag(flag: SchedulerFlag, scheduler: str = "") -> Check:
    """Return a keyword's `check` callback that adds `flag` to the virtual server's `scheduler_flags`.

    If `scheduler` is given, the flag belongs to that scheduler, and `lb_algo` must come before the flag's
    line. Without that `lb_algo` the line is ignored: with a warning if the other hashing scheduler is set,
    and else with an error."""

    def check(value: Any, draft: Draft) -> Any:
        known = draft.values.get("scheduler")
        if scheduler and known not in HASHING:
            raise BadValue(f"needs `lb_algo {scheduler}` above it", word=0, code="order")
        if scheduler and known != scheduler:
            # `word=0` points at the keyword. Without an exit class, this is only a warning.
            raise BadValue(f"does nothing with lb_algo {known}", word=0, code="order", exit_class=None)
        draft.values["scheduler_flags"] = draft.values.get("scheduler_flags", SchedulerFlag.NONE) | flag
        return value

    return check


def flag(name: str, bit: SchedulerFlag, doc: str, scheduler: str = "", no_effect_reason: str = "") -> Keyword:
    return extra_keyword(
        name, Flag(), check=sets_flag(bit, scheduler), doc=doc, no_effect_reason=no_effect_reason
    )


# One keyword for each bit, for writing a configuration. These need no particular scheduler, unlike `sh-port`
# and the like, which set the same bits.
PLAIN_FLAGS: Final = {
    "ops": SchedulerFlag.ONE_PACKET,
    "flag-1": SchedulerFlag.SCHED1,
    "flag-2": SchedulerFlag.SCHED2,
    "flag-3": SchedulerFlag.SCHED3,
}
FLAG_KEYWORDS: Final = (
    flag(
        "ops",
        SchedulerFlag.ONE_PACKET,
        "One-packet scheduling, UDP only. It suits one-way traffic, DR and TUN: with NAT on IPVS, clients "
        "get no replies.",
    ),
    flag("flag-1", SchedulerFlag.SCHED1, "First scheduler flag."),
    flag("flag-2", SchedulerFlag.SCHED2, "Second scheduler flag."),
    flag("flag-3", SchedulerFlag.SCHED3, "Third scheduler flag."),
    flag("sh-fallback", SchedulerFlag.SCHED1, "sh: use another server if the hashed one is down.", "sh"),
    flag("sh-port", SchedulerFlag.SCHED2, "sh: include the source port in the hash.", "sh"),
    flag("mh-fallback", SchedulerFlag.SCHED1, "mh: use another server if the hashed one is down.", "mh"),
    flag("mh-port", SchedulerFlag.SCHED2, "mh: include the source port in the hash.", "mh"),
    flag(
        "hashed",
        SchedulerFlag.NONE,
        "Obsolete.",
        scheduler="sh",
        no_effect_reason="sh always hashes; keepalived does nothing either",
    ),
)

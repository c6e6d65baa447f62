"""Keywords of `global_defs` that are accepted and have no effect. Pure.

They are declared so that a file written for keepalived loads, and `-t` gives the same exit status.

- `NO_EFFECT_GLOBALS` concern the LVS side of keepalived. Their values are validated.
- `UNSUPPORTED_GLOBALS` concern VRRP, BFD and other parts. Any value is accepted. They are grouped by how
  keepalived 2.2.7 was observed to treat a line without a value: it goes on (QUIET), fails `-t` (ERROR), or
  exits at once (FATAL).

`deprecated` names the keyword to use instead. Such a line fails `-t`, unless the keyword has `quietly`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import (
    Keyword,
    Kind,
    MissingValue,
    OnMissingValue,
    extra_keyword,
)
from keepalive_py.config.schema.value_types import UINT32, Integer, Switch

__all__ = ["NO_EFFECT_GLOBALS", "UNSUPPORTED_GLOBALS"]


DOC: Final = "Accepted for compatibility with keepalived."
NO_LIMIT: Final = "the kernel would kill a busy daemon"
SYSTEM_BUFFER: Final = "the buffer is large enough"
# Why a keyword has no effect, by the start of its name. All other keywords set the size of a buffer.
REASONS: Final = {
    "bfd_": "the BFD process has a fixed name and real-time priority",
    "iproute_": "the files of iproute2 are read at their usual places",
    "nftables_": "the nftables table of VRRP has a fixed layout and priority",
    "process_monitor_": "processes are looked up in /proc",
    "vrrp_ip": "nftables is used in place of iptables",
    "vrrp_rlimit_": NO_LIMIT,
}


@dataclass(frozen=True, slots=True)
class UnsupportedValue(Kind):
    """Any words. `required`: at least one."""

    required: bool
    name: str = "not used here"

    def parse(self, line: LogicalLine) -> str:
        if self.required and len(line.words) < 2:
            raise MissingValue(line.keyword)
        return line.raw


_MAY_BE_EMPTY = """
    nftables_ifindex
    process_monitor_rcv_bufs_force bfd_no_swap vrrp_ipsets vrrp_iptables
    vrrp_netlink_cmd_rcv_bufs_force vrrp_netlink_monitor_rcv_bufs_force bfd_process_name
"""
_ERROR_WHEN_EMPTY = """
    bfd_cpu_affinity bfd_priority bfd_rt_priority iproute_etc_dir
    iproute_usr_dir process_monitor_rcv_bufs vrrp_netlink_cmd_rcv_bufs
    vrrp_netlink_monitor_rcv_bufs vrrp_rx_bufs_multiplier vrrp_rx_bufs_policy
"""
_FATAL_WHEN_EMPTY = """
    bfd_rlimit_rtime bfd_rlimit_rttime nftables_priority vrrp_rlimit_rtime vrrp_rlimit_rttime
"""


def _keywords() -> Iterator[Keyword]:
    for words, on_missing in (
        (_MAY_BE_EMPTY, OnMissingValue.QUIET),
        (_ERROR_WHEN_EMPTY, OnMissingValue.ERROR),
        (_FATAL_WHEN_EMPTY, OnMissingValue.FATAL),
    ):
        for word in words.split():
            kind = UnsupportedValue(required=on_missing is not OnMissingValue.QUIET)
            replacement = "nftables" if word in ("vrrp_iptables", "vrrp_ipsets") else ""
            reason = next((text for start, text in REASONS.items() if word.startswith(start)), SYSTEM_BUFFER)
            # No field is named "elsewhere", so the value is discarded when the block is built.
            yield Keyword(
                word, kind, doc=DOC, on_missing=on_missing, into="elsewhere", no_effect_reason=reason,
                deprecated=replacement,
            )  # fmt: skip


UNSUPPORTED_GLOBALS: Final = tuple(_keywords())


def _ignored(reason: str, name: str, kind: Kind, doc: str, **options: Any) -> Keyword:
    return extra_keyword(name, kind, doc=doc, no_effect_reason=reason, **options)


LARGE_BUFFER: Final = "the buffer is large enough, and lost replies are requested again"
ERROR: Final = OnMissingValue.ERROR
ANY_UINT32: Final = Integer(0, UINT32)

NO_EFFECT_GLOBALS: Final = (
    _ignored(NO_LIMIT, "checker_rlimit_rttime", Integer(1, UINT32), "Realtime CPU time limit.", unit="us"),
    _ignored(
        NO_LIMIT, "checker_rlimit_rtime", Integer(1, UINT32), "Realtime CPU time limit.",
        into="checker_rlimit_rttime", deprecated="checker_rlimit_rttime", quietly=True,
    ),
    _ignored("keepalived does not use it either", "random_seed", ANY_UINT32, "Seed of random numbers."),
    _ignored(
        LARGE_BUFFER, "lvs_netlink_cmd_rcv_bufs", ANY_UINT32, "Receive buffer for IPVS commands.",
        unit="bytes", on_missing=ERROR,
    ),
    _ignored(
        LARGE_BUFFER, "lvs_netlink_cmd_rcv_bufs_force", Switch(),
        "Let the buffer for IPVS commands exceed the system limit.",
    ),
    _ignored(
        SYSTEM_BUFFER, "lvs_netlink_monitor_rcv_bufs", ANY_UINT32, "Buffer for address changes.",
        unit="bytes", on_missing=ERROR,
    ),
    _ignored(
        SYSTEM_BUFFER, "lvs_netlink_monitor_rcv_bufs_force", Switch(),
        "Let the buffer for address changes exceed the system limit.",
    ),
)  # fmt: skip

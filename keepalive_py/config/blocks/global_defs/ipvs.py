"""The IPVS table: timeouts, clearing, sync daemon, nftables marks. Pure.

`IpvsSettings` is a base class of `GlobalDefs`. The parser collects the values in a `Draft`, by field name.
What a keyword's `check` returns is stored as its value. `since="ours"` marks a keyword that keepalived does
not know, and ONCE refuses a second line.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, ClassVar, Final

from keepalive_py.config.schema.declarations import Draft, Keyword, extra_keyword, keyword
from keepalive_py.config.schema.global_value_types import (
    ONCE,
    FlushKind,
    LvsFlushOnStop,
    LvsSyncDaemon,
    LvsTimeouts,
    OptionalWord,
    SyncDaemonLine,
    TimeoutsLine,
)
from keepalive_py.config.schema.value_types import UINT32, Flag, Integer, Switch

__all__ = ["IpvsSettings"]

TABLE_NAME_LIMIT: Final = 255


def add_timeouts(timeouts: dict[str, int], draft: Draft) -> dict[str, int]:
    """The `check` callback of `lvs_timeouts`: merge a line with the earlier lines, so that they add up."""
    return {**draft.values.get("timeouts", {}), **timeouts}


def forget_options(table: str, draft: Draft) -> str:
    """The `check` callback of `nftables_ipvs`. That line resets its two options, so drop the values that
    earlier lines gave them."""
    for name in ("nftables_ipvs_priority", "nftables_ipvs_start_fwmark"):
        draft.values.pop(name, None)
    return table


@dataclass(frozen=True, kw_only=True)
class IpvsSettings:
    """The IPVS table: timeouts, clearing, sync daemon, nftables marks. None: not set."""

    __slots__ = ()  # `GlobalDefs` has the slots, because Python cannot combine several bases with slots

    # The keywords that do not set a field directly.
    EXTRA_KEYWORDS: ClassVar[tuple[Keyword, ...]] = (
        extra_keyword(
            "lvs_timeouts",
            TimeoutsLine(),
            into="timeouts",
            check=add_timeouts,
            unit="s",
            doc="Connection timeouts of IPVS; 0 keeps the kernel's value.",
        ),
    )

    # `on_finish` builds this from the `lvs_timeouts` lines, which are collected under the key "timeouts".
    lvs_timeouts: LvsTimeouts | None = None
    lvs_move_flows: bool = keyword(
        "lvs_move_flows",
        Switch(),
        default=False,
        since="ours",
        doc="Move the clients of failed and removed servers to other servers. This applies to open flows, "
        "and to clients that persistence or a hashing scheduler would send to such a server again.",
    )
    lvs_flush: bool = keyword("lvs_flush", Flag(), default=False, doc="Clear the IPVS table at start.")
    lvs_flush_on_stop: LvsFlushOnStop = keyword(
        "lvs_flush_on_stop",
        FlushKind(),
        default=LvsFlushOnStop.NO,
        aliases=("lvs_flush_onstop",),
        doc="Clear the IPVS table at shutdown; with VS only this daemon's services.",
    )
    lvs_sync_daemon: LvsSyncDaemon | None = keyword(
        "lvs_sync_daemon",
        SyncDaemonLine(),
        default=None,
        **ONCE,
        doc="Synchronize connections with other hosts (IPVS sync daemon).",
    )
    nftables_ipvs: str | None = keyword(
        "nftables_ipvs",
        OptionalWord("keepalived_ipvs", TABLE_NAME_LIMIT),
        default=None,
        check=forget_options,
        doc="Give each virtual_server_group one IPVS service for each protocol and address family, instead "
        "of one for each address. nftables sets a firewall mark on the group's packets, and IPVS "
        "selects the service by this mark. The value names the nftables table; without a value it is "
        "keepalived_ipvs.",
    )
    nftables_ipvs_priority: int = keyword(
        "nftables_ipvs_priority",
        Integer(-(2**31), 2**31 - 1),
        default=-1,
        doc="Priority of the chain of nftables_ipvs. Changes need a restart.",
    )
    nftables_ipvs_start_fwmark: int = keyword(
        "nftables_ipvs_start_fwmark",
        Integer(1, UINT32),
        default=1000,
        doc="First firewall mark that nftables_ipvs gives to a group.",
    )
    nftables_counters: bool = keyword(
        "nftables_counters",
        Flag(),
        default=False,
        doc="Add counters to the nftables rules. Changes need a restart.",
    )
    allow_empty: bool = keyword(
        "allow_empty", Flag(), default=False, since="ours", doc="Set allow_empty for all virtual servers."
    )

    def extra_values(self) -> Iterator[tuple[str, Any]]:
        """Yield the values of EXTRA_KEYWORDS, for writing the configuration as text."""
        if self.lvs_timeouts is not None:
            yield "lvs_timeouts", self.lvs_timeouts

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        """Complete the parsed values, just before the dataclass is built."""
        if "timeouts" in draft.values:
            draft.values["lvs_timeouts"] = LvsTimeouts(**draft.values["timeouts"])

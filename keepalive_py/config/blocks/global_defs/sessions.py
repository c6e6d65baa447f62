"""Global settings for a standard kernel: connection tracking, nftables and the SYN proxy. Pure.

`SessionSettings` is one of the base classes of `GlobalDefs`. `since="ours"` marks a keyword that keepalived
does not know.
"""

from __future__ import annotations

from dataclasses import dataclass

from keepalive_py.config.schema.declarations import keyword
from keepalive_py.config.schema.value_types import Flag, Integer
from keepalive_py.kernel_resources import MARK_BIT

__all__ = ["SessionSettings"]


@dataclass(frozen=True, kw_only=True)
class SessionSettings:
    """Settings of connection tracking, of the daemon's nftables rules and of the SYN proxy."""

    __slots__ = ()  # `GlobalDefs` has the slots: Python cannot combine several bases that have some

    expected_sessions: int = keyword(
        "expected_sessions",
        Integer(0, 100_000_000),
        default=0,
        since="ours",
        doc="Peak number of sessions that you expect on the node. The daemon enlarges the conntrack table "
        "to hold them. 0: no change.",
    )
    conntrack_memory: int = keyword(
        "conntrack_memory",
        Integer(0, 75),
        default=10,
        unit="%",
        since="ours",
        doc="The daemon enlarges the conntrack table as it fills, up to this share of the host's memory. 0: "
        "never enlarge it.",
    )
    keep_idle_connections: bool = keyword(
        "keep_idle_connections",
        Flag(),
        default=False,
        since="ours",
        doc="Never end idle connections to free conntrack entries or local ports, even while new"
        " connections are dropped.",
    )
    nftables_unowned: bool = keyword(
        "nftables_unowned",
        Flag(),
        default=False,
        since="ours",
        doc="Do not create owned nftables tables, which belong to the daemon's process and survive `nft "
        "flush ruleset`. A flush can then reset connections, and lift the access lists until the daemon "
        "restores them. Set this flag if a program needs `nft -j list ruleset` of version 1.0.6, which "
        "misprints owned tables.",
    )
    mark_bit: int = keyword(
        "mark_bit",
        Integer(0, 31),
        default=MARK_BIT,
        since="ours",
        doc="The bit of the firewall mark by which the daemon's rules recognize its own packets.",
    )
    require_default_route: bool = keyword(
        "require_default_route",
        Flag(),
        default=False,
        since="ours",
        doc="Give up the virtual addresses of NAT and FULLNAT services while the node has no default route, "
        "because replies could not reach the clients.",
    )
    bypass_input_filter: bool = keyword(
        "bypass_input_filter",
        Flag(),
        default=False,
        since="ours",
        doc="Set bypass_input_filter for all virtual servers.",
    )
    syn_proxy_rate: int = keyword(
        "syn_proxy_rate",
        Integer(0, 10_000_000),
        default=500,
        since="ours",
        doc="SYNs per second beyond which a service with syn_proxy answers with cookies. 0: always.",
    )
    syn_proxy_mss: int = keyword(
        "syn_proxy_mss",
        Integer(536, 65495),
        default=1460,
        unit="bytes",
        since="ours",
        doc="MSS of the real servers for IPv4, which syn_proxy tells clients; 20 less for IPv6.",
    )
    syn_proxy_wscale: int = keyword(
        "syn_proxy_wscale",
        Integer(0, 14),
        default=7,
        since="ours",
        doc="TCP window scale of the real servers, which syn_proxy tells clients.",
    )

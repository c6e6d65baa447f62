"""Global settings for a standard kernel: connection tracking, nftables and the SYN proxy. Pure."""

from __future__ import annotations

from keepalive_py.config.schema.declarations import keyword
from keepalive_py.config.schema.value_types import Flag, Integer
from keepalive_py.dataclasses import dataclass
from keepalive_py.kernel_resources import MARK_BIT

__all__ = ["SessionSettings"]


@dataclass(frozen=True, kw_only=True)
class SessionSettings:
    """Settings of connection tracking, of the daemon's nftables rules and of the SYN proxy."""

    __slots__ = ()

    expected_sessions: int = keyword(
        "expected_sessions",
        Integer(0, 100_000_000),
        default=0,
        since="ours",
        doc="Peak number of sessions on the node. Connection tracking is enlarged for them. 0: no change.",
    )
    conntrack_memory: int = keyword(
        "conntrack_memory",
        Integer(0, 75),
        default=10,
        unit="%",
        since="ours",
        doc="Share of the host's memory up to which connection tracking grows with its use. 0: never.",
    )
    keep_idle_connections: bool = keyword(
        "keep_idle_connections",
        Flag(),
        default=False,
        since="ours",
        doc="Never end an established connection to make room, even while new connections are dropped.",
    )
    nftables_unowned: bool = keyword(
        "nftables_unowned",
        Flag(),
        default=False,
        since="ours",
        doc="Do not create the owned tables that preserve connections and access lists across "
        "`nft flush ruleset`.",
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
        doc="Give up the addresses of NAT and FULLNAT while the node has no default route to the clients.",
    )
    bypass_input_filter: bool = keyword(
        "bypass_input_filter",
        Flag(),
        default=False,
        since="ours",
        doc="Accept for all services that the nftables dataplane serves clients that `input` filters deny.",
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

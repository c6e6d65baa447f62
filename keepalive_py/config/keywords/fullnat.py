"""The FULLNAT keywords of a virtual server, as in the forks of keepalived that have FULLNAT. Pure.

FULLNAT (`lb_kind FNAT`) replaces the client's address by a *local address* of the node, taken from a
`local_address_group`. It runs on a stock kernel, on a kernel with the FULLNAT patches, and on DPVS. Some
keywords work only with DPVS (`LIMITED_KEYWORDS`), and a note tells the operator so. `since="ours"` marks a
keyword that keepalived itself does not know.

The `Draft` is the virtual server while it is read: `values` has its settings by field, and `written` the
fields that a line has set. A diagnostic with `exit_class=None` does not fail `-t`. One with `may_recur` does
not refuse a reload if the running configuration has the same mistake.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from keepalive_py.config.blocks.check import CheckConfig, NetworkCheckConfig
from keepalive_py.config.blocks.real_server import RealServer
from keepalive_py.config.blocks.virtual_server_group import LocalAddressGroup
from keepalive_py.config.keywords.forwarding import Forwarding
from keepalive_py.config.keywords.service_flags import SchedulerFlag
from keepalive_py.config.language.diagnostics import Grade, Severity
from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import BadValue, Draft, Kind, keyword
from keepalive_py.config.schema.value_types import UINT32, Flag, Integer, Interface, Word
from keepalive_py.net import Address, Family, family_of

__all__ = [
    "LIMITED_KEYWORDS",
    "FullnatKeywords",
    "ProxyProtocolKind",
    "bind_checks_to_local_addresses",
    "resolve_local_addresses",
]

DPVS: Final = "works with DPVS only"
LIMITED_KEYWORDS: Final[Mapping[str, tuple[str, str]]] = {  # field: keyword, where it works
    "established_timeout": ("est_timeout", DPVS),
    "bps": ("bps", DPVS),
    "limit_proportion": ("limit_proportion", DPVS),
    "proxy_protocol": ("proxy_protocol", DPVS),
    "quic": ("quic", DPVS),
    "expire_quiescent_conn": ("expire_quiescent_conn", DPVS),
}


@dataclass(frozen=True, slots=True)
class ProxyProtocolKind(Kind):
    """A version of the PROXY protocol: `v1` or `v2`, optionally with `insecure`, stored as `v1-insecure`."""

    name: str = "v1 | v2 [insecure]"

    def extra_words(self, line: LogicalLine) -> list[str]:
        """Return the words that `parse` ignores, such as the `x` of `proxy_protocol v1 insecure x`."""
        takes_option = line.text(1) in ("v1", "v2")
        return line.texts[3 if takes_option else 2 :]

    def parse(self, line: LogicalLine) -> str:
        version = line.text(1)
        option = line.text(2)
        if version in ("disable", "v1-insecure", "v2-insecure"):  # as DPVS writes them
            return "" if version == "disable" else version
        if version not in ("v1", "v2"):
            raise BadValue(f"`{version}` is not a version of the PROXY protocol", expected="v1 or v2")
        if option is None:
            return version
        if option != "insecure":
            raise BadValue(f"`{option}` is not an option of proxy_protocol", expected="insecure", word=2)
        return f"{version}-insecure"

    def write(self, value: str) -> str:
        return value.replace("-", " ")


@dataclass(frozen=True, kw_only=True)
class FullnatKeywords:
    """The FULLNAT keywords of a virtual server."""

    __slots__ = ()  # a mixin: the block that inherits it has the slots

    local_address_group: str | None = keyword(
        "laddr_group_name",
        Word(),
        default=None,
        since="ours",
        doc="Name of the local_address_group that has the source addresses for FNAT.",
    )
    check_from_local_address: bool = keyword(
        "check_from_local_address",
        Flag(),
        default=False,
        since="ours",
        doc="Send checks of FNAT servers from a local address, unless they have bindto.",
    )
    vip_device: str | None = keyword(
        "vip_bind_dev",
        Interface(),
        default=None,
        since="ours",
        doc="Interface to which the daemon adds the virtual addresses while the service has its quorum.",
    )
    syn_proxy: bool = keyword(
        "syn_proxy",
        Flag(),
        default=False,
        since="ours",
        doc="Complete the handshake with the client before a server is contacted. See syn_proxy_rate.",
    )
    established_timeout: int = keyword(
        "est_timeout",
        Integer(0, UINT32),
        default=0,
        unit="s",
        aliases=("establish_timeout",),
        since="ours",
        doc="Timeout of idle established connections. Only with DPVS.",
    )
    bps: int = keyword(
        "bps",
        Integer(0, UINT32),
        default=0,
        since="ours",
        doc="Bandwidth limit, which DPVS 1.10.2 stores but does not apply.",
    )
    limit_proportion: int = keyword(
        "limit_proportion",
        Integer(0, 100),
        default=0,
        since="ours",
        doc="Percent of the packets that pass; the others are dropped. 0: all pass. Only with DPVS.",
    )
    proxy_protocol: str = keyword(
        "proxy_protocol",
        ProxyProtocolKind(),
        default="",
        since="ours",
        doc="Send the client's address by the PROXY protocol. Only with DPVS.",
    )
    quic: bool = keyword(
        "quic", Flag(), default=False, since="ours", doc="Treat the service as QUIC. Only with DPVS."
    )
    expire_quiescent_conn: bool = keyword(
        "expire_quiescent_conn",
        Flag(),
        default=False,
        since="ours",
        doc="Close connections of servers with weight 0. Only with DPVS.",
    )


def resolve_local_addresses(
    draft: Draft, groups: Mapping[str, LocalAddressGroup]
) -> LocalAddressGroup | None:
    """Return the `local_address_group` of a virtual server, or None.

    This also reports the settings that do not fit FULLNAT. It removes an unknown group and the flag `ops`
    from the draft."""
    for field, (name, support) in LIMITED_KEYWORDS.items():
        if field in draft.written:
            summary = f"`{name}` {support}"
            draft.report("other-home", summary, field=field, severity=Severity.NOTE, exit_class=None)
    group = _find_group(draft, groups)
    methods = {server.forwarding for server in draft.values["real_servers"]}
    if Forwarding.FNAT in methods:
        _check_addresses(draft, group)
        _clear_one_packet(draft)
        if Forwarding.NAT in methods:
            draft.warn(
                "nat-beside-fullnat",
                "NAT and FNAT are mixed: on a stock kernel both get a local address",
                "the source address is chosen per virtual server, not per real server",
                may_recur=True,
            )
    elif group is not None and not _has_only_fullnat_sorry_server(draft):
        summary = "no real server is FNAT: its local addresses are not used"
        draft.warn("local-addresses-unused", summary, field="local_address_group", loses=False)
    return group


def _has_only_fullnat_sorry_server(draft: Draft) -> bool:
    sorry = draft.values["sorry_server"]
    return not draft.values["real_servers"] and sorry is not None and sorry.forwarding is Forwarding.FNAT


def _find_group(draft: Draft, groups: Mapping[str, LocalAddressGroup]) -> LocalAddressGroup | None:
    name = draft.values.get("local_address_group")
    if name is not None and name not in groups:
        draft.report(
            "unknown-group",
            f"there is no local_address_group {name}",
            field="local_address_group",
            grade=Grade.UNFIT,
        )
        del draft.values["local_address_group"]
    return groups.get(name) if name is not None else None


def _check_addresses(draft: Draft, group: LocalAddressGroup | None) -> None:
    # Local addresses need the family of the real servers, which is IPv4 with NAT64.
    family: Family = Family.INET if draft.values.get("has_nat64") else draft.values["family"]
    if group is None:
        if "local_address_group" not in draft.written:  # an unknown group was reported already
            summary = "FNAT has no laddr_group_name: it has no addresses to connect from"
            draft.warn("no-local-addresses", summary)
    elif all(span.family is not family for span in group.addresses):
        kind = "IPv6" if family is Family.INET6 else "IPv4"
        draft.warn(
            "no-local-addresses",
            f"local_address_group {group.name} has no {kind} address: FNAT has none to connect from",
            field="local_address_group",
        )


def _clear_one_packet(draft: Draft) -> None:
    flags = draft.values.get("scheduler_flags", SchedulerFlag.NONE)
    if SchedulerFlag.ONE_PACKET in flags:
        draft.report(
            "ops-fullnat",
            "one-packet scheduling cannot be FNAT: `ops` is cleared",
            "such datagrams have no connection, so they would keep the client's source address",
            "all datagrams of one client address and port now go to one real server",
            field="ops",
            may_recur=True,
        )
        draft.values["scheduler_flags"] = flags & ~SchedulerFlag.ONE_PACKET


def bind_checks_to_local_addresses(
    servers: Sequence[RealServer], group: LocalAddressGroup, *, is_optional: bool = False
) -> Iterator[RealServer]:
    """Yield the servers, with a local address as the source (`bindto`) of each network check of a FNAT
    server.

    A check that has its own `bindto` keeps it. With `is_optional`, a check falls back to the default source
    address if the node does not have the local address."""
    for server in servers:
        if server.forwarding is Forwarding.FNAT:
            checks = tuple(_bind_check(check, server, group, is_optional) for check in server.checks)
            server = replace(server, checks=checks)
        yield server


def _bind_check(
    check: CheckConfig, server: RealServer, group: LocalAddressGroup, is_optional: bool
) -> CheckConfig:
    if not isinstance(check, NetworkCheckConfig) or check.bindto is not None:
        return check
    source = _choose_address(group, family_of(check.target.address), str(server.endpoint))
    return check if source is None else replace(check, bindto=source, is_bindto_optional=is_optional)


def _choose_address(group: LocalAddressGroup, family: Family, server: str) -> Address | None:
    """Choose a local address of `family` by a hash of the server's name, or return None if there is none.

    The choice is reproducible, so a reload keeps it, and many servers spread over all addresses."""
    spans = [span for span in group.addresses if span.family is family]
    total: int = sum(map(len, spans))
    if not total:
        return None
    index = zlib.crc32(server.encode()) % total
    for span in spans:
        if index < len(span):
            return span.first + index
        index -= len(span)
    raise AssertionError("the index is below the total")

"""The keywords that evaluate real servers by the connections of clients. Pure. `observer/` implements them.

With `check_via_service`, a check of a DR or TUN server is *relayed*: it goes to the virtual address, along
the path that the packets of clients take (`ServicePath`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

from keepalive_py.config.blocks.check import CheckConfig, NetworkCheckConfig, ServicePath
from keepalive_py.config.keywords.forwarding import Forwarding
from keepalive_py.config.schema.declarations import Draft, keyword
from keepalive_py.config.schema.value_types import Switch
from keepalive_py.net import Address, Endpoint, Protocol, family_of

if TYPE_CHECKING:
    from keepalive_py.config.model import RealServer, VirtualServer, VirtualServerGroup

# The fields of `ClientKeywords`. A virtual server gets their defaults from global_defs.
NAMES: Final = ("observe_clients", "redispatch", "check_via_service")
DIRECT: Final = (Forwarding.DR, Forwarding.TUN)
# These checks do not test the service itself, so they always go to the server's own address.
NOT_RELAYED: Final = ("PING_CHECK", "AGENT_CHECK")


@dataclass(frozen=True, kw_only=True)
class ClientKeywords:
    """The keywords of a virtual server, and their defaults in global_defs."""

    __slots__ = ()  # a mixin: the blocks that inherit it have the slots

    observe_clients: bool = keyword(
        "observe_clients",
        Switch(),
        default=False,
        since="ours",
        doc="Watch the TCP handshakes of clients, and stop sending new clients to a real server at which "
        "they fail. In global_defs, the keyword sets the default for all virtual servers.",
    )
    redispatch: bool = keyword(
        "redispatch",
        Switch(),
        default=False,
        since="ours",
        doc="Act as observe_clients does, and also send the next SYN of a client whose handshake failed to "
        "another server. With NAT and FULLNAT, Linux clients are made to send that SYN at once. In "
        "global_defs, the keyword sets the default for all virtual servers.",
    )
    check_via_service: bool = keyword(
        "check_via_service",
        Switch(),
        default=False,
        since="ours",
        doc="Send TCP checks along the same path as the packets of clients, instead of directly to the "
        "server. In global_defs, the keyword sets the default for all virtual servers.",
    )


def path_to(virtual: Address, rs: RealServer) -> ServicePath:
    return ServicePath(virtual, rs.tunnel if rs.forwarding is Forwarding.TUN else None)


def resolve_clients(draft: Draft, defaults: Mapping[str, Any], group: VirtualServerGroup | None) -> None:
    """Complete the three keywords in the draft of a virtual server, and set `service_path` in its relayed
    checks.

    `defaults` are the values of global_defs. `redispatch` implies `observe_clients`, and both need TCP. A
    firewall mark can stand for any protocol, so a service with only marks keeps both."""
    values = draft.values
    # An explicit `observe_clients off` also overrides a global `redispatch`, which would switch it on again.
    if values.get("observe_clients") is False:
        values.setdefault("redispatch", False)
    for name in NAMES:
        values.setdefault(name, defaults.get(name, False))
    if values["protocol"] is not Protocol.TCP and not values["only_marks"]:
        for name in ("observe_clients", "redispatch"):
            if values[name] and name in draft.written:  # no warning for a value from global_defs
                draft.warn("not-tcp", f"`{name}` has no effect: it needs `protocol TCP`", field=name)
            values[name] = False
    values["observe_clients"] |= values["redispatch"]
    if values["check_via_service"]:
        values["real_servers"] = [_with_paths(rs, values["endpoint"], group) for rs in values["real_servers"]]


def relayed_checks(vs: VirtualServer) -> Iterator[tuple[NetworkCheckConfig, str]]:
    """Yield each check that should be relayed, together with the reason why it cannot be, or "" if it can."""
    if not vs.check_via_service:
        return
    for rs in vs.real_servers:
        for check in rs.checks:
            if isinstance(check, NetworkCheckConfig) and _is_relayed(check, rs):
                if check.service_path is not None:
                    yield check, ""
                elif check.fwmark:
                    yield check, f"{check.KIND} has a fwmark of its own"
                else:
                    yield check, "the file has no virtual address in the family of its server"


def _with_paths(rs: RealServer, endpoint: Endpoint | None, group: VirtualServerGroup | None) -> RealServer:
    path = _find_path(rs, endpoint, group) if rs.forwarding in DIRECT else None
    if path is None:
        return rs

    def with_path(check: CheckConfig) -> CheckConfig:
        if isinstance(check, NetworkCheckConfig) and _is_relayed(check, rs) and not check.fwmark:
            return replace(check, service_path=path)
        return check

    return replace(rs, checks=tuple(map(with_path, rs.checks)))


def _is_relayed(check: NetworkCheckConfig, rs: RealServer) -> bool:
    """Return whether `check_via_service` applies to the check. It does not if `connect_ip` names another
    host."""
    return (
        rs.forwarding in DIRECT
        and not check.OVER_UDP
        and check.KIND not in NOT_RELAYED
        and check.target.address == rs.endpoint.address
    )


def _find_path(
    rs: RealServer, endpoint: Endpoint | None, group: VirtualServerGroup | None
) -> ServicePath | None:
    """Return the path by the virtual address, or by the group's first address of the server's family."""
    addresses: Iterable[Address] = [endpoint.address] if endpoint is not None else ()
    if group is not None:
        # A member is a range of addresses, or else a firewall mark.
        addresses = (member.addresses.first for member in group.members if member.addresses)
    return next(
        (path_to(address, rs) for address in addresses if family_of(address) is rs.endpoint.family), None
    )

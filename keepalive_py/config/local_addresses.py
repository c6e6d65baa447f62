"""The local addresses of FULLNAT that the daemon adds to interfaces, and so takes from other hosts. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from keepalive_py.config.blocks.virtual_server_group import LocalAddressGroup, LocalSpan
from keepalive_py.config.language.diagnostics import Diagnostic, Grade, Severity
from keepalive_py.config.model import Config
from keepalive_py.net import Address

__all__ = ["added_ranges", "first_within", "taken_server_addresses"]


def added_ranges(config: Config) -> list[tuple[LocalAddressGroup, LocalSpan]]:
    """Return the lines that name an interface, each with its group, if a service uses that group."""
    used = {vs.local_address_group for vs in config.virtual_servers}
    groups = (group for name, group in config.local_address_groups.items() if name in used)
    return [(group, span) for group in groups for span in group.addresses if isinstance(span, LocalSpan)]


def first_within(span: LocalSpan, addresses: Iterable[Address]) -> Address | None:
    low, high = int(span.first), int(span.last)
    within = (each for each in addresses if each.version == span.first.version and low <= int(each) <= high)
    return min(within, key=int, default=None)


def taken_server_addresses(config: Config) -> Iterator[Diagnostic]:
    """Yield a warning for each range that includes a server. The node would check and serve itself."""
    ranges = added_ranges(config)
    if not ranges:
        return
    servers = {
        server.endpoint.address
        for vs in config.virtual_servers
        for server in (*(each for each in vs.real_servers if not each.is_pattern), vs.sorry_server)
        if server is not None
    }
    for group, span in ranges:
        if (taken := first_within(span, servers)) is not None:
            yield Diagnostic(
                Severity.WARNING,
                "local-address-of-server",
                f"local_address_group {group.name}: `{span}` includes the address of a real server",
                group.where,
                label=f"this node would take {taken} for itself; leave it out of the range",
                grade=Grade.DAMAGE,
            )

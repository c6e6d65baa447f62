"""The limit for the whole table, which groups of addresses can exceed with a few lines. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from keepalive_py.config.language.diagnostics import Diagnostic, ExitClass, Severity
from keepalive_py.config.model import Config

MAX_ENTRIES: Final = 2_000_000  # services and their destinations


def check_table_size(config: Config) -> Iterator[Diagnostic]:
    """Yield a fatal error at the virtual server that exceeds the limit."""
    groups = {} if config.global_defs.nftables_ipvs else config.groups
    services: dict[str, int] = {}  # the number of services of each group
    for name, group in groups.items():
        services[name] = 0
        for member in group.members:
            if member.addresses is None:  # a firewall mark
                services[name] += 1
            else:
                services[name] += int(member.addresses.last) - int(member.addresses.first) + 1
    total = 0
    for vs in config.virtual_servers:
        total += services.get(vs.group or "", 1) * (1 + len(vs.real_servers))
        if total > MAX_ENTRIES:
            yield Diagnostic(
                Severity.ERROR,
                "table-too-large",
                f"up to here the table has {total} services and destinations, the limit is {MAX_ENTRIES}",
                vs.where,
                notes=("with `nftables_ipvs` in global_defs, or with a fwmark, a group is one service",),
                exit_class=ExitClass.MISSING_PARAMETER,  # the class of errors with which nothing runs
            )
            return

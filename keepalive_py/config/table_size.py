"""A limit for the number of entries in the dataplane's table. Pure.

Each address of a `virtual_server_group` becomes a service with its own copy of every real server. So a few
lines with address ranges can ask for millions of entries. So can the ranges of a `local_address_group`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from keepalive_py.config.language.diagnostics import Diagnostic, ExitClass, Severity
from keepalive_py.config.model import Config

MAX_ENTRIES: Final = 2_000_000  # services, their destinations, and local addresses


def check_table_size(config: Config) -> Iterator[Diagnostic]:
    """Yield a fatal error at the virtual server that exceeds the limit."""
    # With `nftables_ipvs`, a whole group is served by a firewall mark, so it counts as one service.
    groups = {} if config.global_defs.nftables_ipvs else config.groups
    services: dict[str, int] = {}  # the number of services of each group
    for name, group in groups.items():
        services[name] = 0
        for member in group.members:
            if member.addresses is None:  # a firewall mark
                services[name] += 1
            else:
                services[name] += int(member.addresses.last) - int(member.addresses.first) + 1
    uncounted = dict(config.local_address_groups)  # a group counts once, however many services share it
    total = 0
    for vs in config.virtual_servers:
        # Each service has one entry for itself and one for each real server. Without a group there is one
        # service.
        total += services.get(vs.group or "", 1) * (1 + len(vs.real_servers))
        if local := uncounted.pop(vs.local_address_group or "", None):
            total += sum(int(span.last) - int(span.first) + 1 for span in local.addresses)
        if total > MAX_ENTRIES:
            yield Diagnostic(
                Severity.ERROR,
                "table-too-large",
                f"up to here the table has {total} services, destinations and local addresses, "
                f"the limit is {MAX_ENTRIES}",
                vs.where,
                notes=("with `nftables_ipvs` in global_defs, or with a fwmark, a group is one service",),
                exit_class=ExitClass.MISSING_PARAMETER,  # the class of errors with which nothing runs
            )
            return

"""Count what a new configuration would remove, for `--max-removals`. Pure.

Services are counted as IPVS has them, so each line of a group is one service. Real servers are counted once
for each virtual server.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass

from keepalive_py.config.model import Config

__all__ = ["Removals", "removals"]


@dataclass(frozen=True, slots=True)
class Removals:
    """How many services and servers would be removed. `of_services` and `of_servers` are the present
    totals.
    """

    services: int
    of_services: int
    servers: int
    of_servers: int

    @property
    def share(self) -> float:
        """The larger of the two ratios, in percent."""
        return max(_share(self.services, self.of_services), _share(self.servers, self.of_servers))

    def __str__(self) -> str:
        return (
            f"{self.services} of {self.of_services} services"
            f" and {self.servers} of {self.of_servers} real servers would be removed"
        )


def _share(part: int, whole: int) -> float:
    return 100.0 * part / whole if whole else 0.0


def removals(old: Config, new: Config) -> Removals:
    old_services, old_servers = _inventory(old)
    new_services, new_servers = _inventory(new)
    return Removals(
        len(old_services - new_services), len(old_services),
        len(old_servers - new_servers), len(old_servers),
    )  # fmt: skip


def _inventory(config: Config) -> tuple[set[Hashable], set[Hashable]]:
    """Return one hashable key for each service, and one for each real server."""
    services: set[Hashable] = set()
    servers: set[Hashable] = set()
    for vs in config.virtual_servers:
        service = vs.identity
        # A virtual server without a group is one service, for which None stands in as its only member.
        members = config.groups[vs.group].members if vs.group is not None else (None,)
        services.update((service, member) for member in members)
        servers.update((service, rs.endpoint) for rs in vs.real_servers)
    return services, servers

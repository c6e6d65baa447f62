"""Reports the local addresses of FULLNAT from which check_via_service cannot send its checks.

With `check_via_service`, a check comes from one of its service's local addresses, as the clients' traffic
does. If no interface has that address, the check silently uses the node's own address.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from keepalive_py.component import Component
from keepalive_py.config.blocks.check import NetworkCheckConfig
from keepalive_py.config.model import Config
from keepalive_py.config.pool_change import PoolChange
from keepalive_py.net import DPVS, MEMORY, Address, family_of
from keepalive_py.problem import Problem
from keepalive_py.system.conditions import Condition

__all__ = ["LocalSources"]

INTERVAL: Final = 5.0  # s
MISSING: Final = Problem(
    "check_not_via_service",
    "checks cannot come from this local address, and use that of the node",
    remedy="name an interface, such as lo, behind it in its local_address_group",
)
ONLY_DPVS: Final = "remove `check_via_service`: the local addresses belong to DPVS"


class LocalSources(Component):
    """Reports the local addresses from which health checks should come and cannot.

    `dataplane` is the name of the dataplane."""

    name = "local sources"

    def __init__(self, dataplane: str) -> None:
        self._is_on_host = dataplane != MEMORY  # a table in memory needs no address on this host
        self._missing = replace(MISSING, remedy=ONLY_DPVS) if dataplane == DPVS else MISSING
        self._condition = Condition()

    async def configure(self, config: Config) -> None:
        addresses = sorted(set(_sources(config)), key=str) if self._is_on_host else []

        async def look() -> list[Problem]:
            absent = [address for address in addresses if not _is_present(address)]
            return [replace(self._missing, where=str(address)) for address in absent]

        if addresses:
            # Repeat `look` until `end`, and report its problems. MISSING is reported if `look` itself raises.
            await self._condition.keep(look, MISSING, every=INTERVAL)
        else:
            await self._condition.end()

    async def follow_pools(self, change: PoolChange) -> None:
        """Start again if the new members of dynamic pools change the set of source addresses."""
        if change.alters(lambda config: set(_sources(config))):
            await self.configure(change.config)

    async def release(self, *, keep_table: bool) -> None:
        await self._condition.end()


def _sources(config: Config) -> Iterator[Address]:
    """Yield each `bindto` that `check_via_service` has chosen, which `is_bindto_optional` marks."""
    for vs in config.virtual_servers:
        if not vs.check_via_service:
            continue
        for rs in vs.real_servers:
            for check in rs.checks:
                if isinstance(check, NetworkCheckConfig) and check.is_bindto_optional and check.bindto:
                    yield check.bindto


def _is_present(address: Address) -> bool:
    with socket.socket(family_of(address), socket.SOCK_DGRAM) as unused:
        try:
            unused.bind((str(address), 0))
        except OSError as error:
            if error.errno != errno.EADDRNOTAVAIL:
                raise
            return False
    return True

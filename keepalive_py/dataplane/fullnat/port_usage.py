"""Warnings before local addresses run out of ports or conntrack out of entries.

The check runs twice a minute in a thread, and only while the kernel has FULLNAT services. It reads all
sessions only if a real server has so many that an address could be near its limit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from keepalive_py.config.model import Config
from keepalive_py.dataclasses import dataclass, field
from keepalive_py.errors import KeepaliveError
from keepalive_py.net import Address
from keepalive_py.plan.desired import local_addresses
from keepalive_py.problem import Problem
from keepalive_py.sessions import kernel
from keepalive_py.sessions.port_usage import (
    CONNTRACK_WARNING_RATIO,
    PORTS_OK_RATIO,
    PORTS_WARNING_RATIO,
    AddressUsage,
    address_usage,
    may_be_crowded,
    parse_conntrack_failures,
)
from keepalive_py.system import log
from keepalive_py.system.conditions import Condition
from keepalive_py.system.tasks import start_task

CHECK_INTERVAL: Final = 30.0  # s


@dataclass(frozen=True, slots=True)
class ConntrackUsage:
    """The result of one check. conntrack has `entries` of at most `limit` (0: no conntrack), `failures` are
    counted since boot."""

    addresses: tuple[AddressUsage, ...] = ()
    entries: int = 0
    limit: int = 0
    failures: dict[str, int] = field(default_factory=dict)

    @property
    def is_full(self) -> bool:
        return self.limit > 0 and self.entries >= CONNTRACK_WARNING_RATIO * self.limit


def read_usage() -> ConntrackUsage:
    """Blocks. Raises KeepaliveError, OSError."""
    ports = kernel.local_ports()
    addresses = address_usage(kernel.read(), ports) if may_be_crowded(kernel.services(), ports) else []
    crowded = tuple(usage for usage in addresses if usage.ports_used_ratio >= PORTS_OK_RATIO)
    if kernel.has_kernel_fullnat():
        return ConntrackUsage(crowded)
    return ConntrackUsage(
        crowded,
        *kernel.conntrack_entries(),
        parse_conntrack_failures(kernel.conntrack_statistics()),
    )


class PortUsageMonitor:
    """`active`: local addresses are those of the kernel."""

    def __init__(self, active: bool, read_usage: Callable[[], ConntrackUsage] = read_usage) -> None:
        self.active = active
        self.read_usage = read_usage
        self.usage = ConntrackUsage()
        self.crowded: set[Address] = set()
        self.dropped: int | None = None  # connections that conntrack had dropped at the last check
        self._unknown = Condition()
        self.task: asyncio.Task[None] | None = None

    def configure(self, config: Config) -> None:
        needed = self.active and any(local_addresses(vs, config) for vs in config.virtual_servers)
        if needed and self.task is None:
            self.task = start_task(self.run(), "local addresses' ports")
        elif not needed:
            self.close()

    def close(self) -> None:
        if self.task is not None:
            self.task.cancel()
            self.task = None
        self._unknown.forget()
        self.usage, self.dropped = ConntrackUsage(), None

    async def run(self) -> None:
        while True:
            await asyncio.sleep(CHECK_INTERVAL)
            try:
                self.update(await asyncio.to_thread(self.read_usage))
                self._unknown.clear()
            except (KeepaliveError, OSError) as error:
                what = "the use of the ports of local addresses is unknown"
                self._unknown.report(
                    Problem("diagnosis_failed", what, "", str(error), "see keepalive-ctl local-addresses"),
                    f"Cannot read the sessions of local addresses: {error}",
                )
            except Exception as error:
                log.internal_error("local addresses' ports", error)

    def update(self, usage: ConntrackUsage) -> None:
        """Log what changed since the last check."""
        before, self.usage = self.usage, usage
        self._log_addresses(usage.addresses)
        if usage.is_full and not before.is_full:
            log.condition(
                "conntrack_full",
                f"conntrack has {usage.entries} of at most {usage.limit} entries: FULLNAT will have no new"
                " connections: raise net.netfilter.nf_conntrack_max",
            )
        dropped = usage.failures.get("drop", 0)
        if self.dropped is not None and dropped > self.dropped:
            log.event(
                f"conntrack dropped {dropped - self.dropped} new connections in {CHECK_INTERVAL:g} s: no"
                " local address had a port for them, or its table is full (keepalive-ctl local-addresses)"
            )
        self.dropped = dropped

    def _log_addresses(self, addresses: tuple[AddressUsage, ...]) -> None:
        for usage in addresses:
            if usage.ports_used_ratio >= PORTS_WARNING_RATIO and usage.address not in self.crowded:
                self.crowded.add(usage.address)
                log.condition(
                    "local_address_full",
                    f"Local address {usage.address} has {usage.ports_used_ratio:.0%} of its ports to"
                    f" {usage.busiest} in use: add addresses to its local_address_group",
                    address=str(usage.address),
                )
        for address in self.crowded - {usage.address for usage in addresses}:
            self.crowded.discard(address)
            log.info(f"Local address {address} has free ports again", address=str(address))

    def status(self) -> dict[str, Any]:
        return {
            "full": [
                {
                    "address": str(usage.address),
                    "sessions": usage.sessions,
                    "busiest": usage.busiest,
                    "busiest_sessions": usage.busiest_sessions,
                    "ports": usage.ports,
                    "ports_used_ratio": round(usage.ports_used_ratio, 4),
                }
                for usage in self.usage.addresses
                if usage.ports_used_ratio >= PORTS_WARNING_RATIO
            ],
            "conntrack": {"entries": self.usage.entries, "limit": self.usage.limit, **self.usage.failures},
        }

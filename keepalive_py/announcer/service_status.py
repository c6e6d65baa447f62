"""Read the state of the services and kernel modules that a virtual address depends on.

The announcer (`vip_states`) decides from this state whether to announce the address by BGP. A `Vip` is such
an address, and each of its `targets` refers to one of its services. For each target the reader returns a
`ServiceStatus`: whether the service has its quorum, has been checked, and is in the kernel's table.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from keepalive_py.announcer.vips import Target, Vip
from keepalive_py.config.model import VirtualServer
from keepalive_py.health.decision import is_stranded, sorry_weight
from keepalive_py.health.eligibility import ServiceStatus, Tristate
from keepalive_py.health.service_state import ServiceState
from keepalive_py.plan.fwmarks import FwmarkAllocation
from keepalive_py.plan.table import Table
from keepalive_py.system import disk

SYSTEM_MODULES: Final = Path("/sys/module")
# Seconds for which a start waits for the first servers of an empty DNS pool. The limit is short, because the
# pool may stay empty for days.
EMPTY_POOL_WAIT: Final = 5.0


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceSource:
    """The daemon's services and IPVS table. These are callables because a reload replaces their results.

    `is_table_synced` returns whether no change of the table is pending. `module_status` returns whether a
    kernel module works, or None for a module that is not in the `toa` block.
    """

    clock: Callable[[], float]
    services: Callable[[], Sequence[ServiceState]]
    table: Callable[[], Table]
    is_table_synced: Callable[[], bool]
    fwmarks: Callable[[], FwmarkAllocation]
    module_status: Callable[[str], Tristate | None]
    # The indexes of the services that have changed since the last call; None: all may have.
    take_changed: Callable[[], Collection[int] | None] = lambda: None
    # Whether the host has booted between the previous daemon and this one.
    has_booted: Callable[[], bool] = lambda: False


class ServiceStatusReader:
    """Reads the status of the current services, and remembers since when each waits for its first checks.

    It keeps the list of services that it was created with, even after a reload has replaced the daemon's
    list, because each `Target` is an index into that list. Around a reload, the caller calls
    `snapshot_configuration` on the old reader, creates a new reader, and calls `inherit_waiting_times` on
    that.

    With `sorry_counts`, a service also counts as up while its sorry server serves. `initial_check_timeout` is
    the longest wait for the first checks of a service, in seconds. It includes the wait for the first answer
    of a `dns_pool`, so a reload that adds such a service does not withdraw its address meanwhile.
    """

    def __init__(self, source: ServiceSource, *, sorry_counts: bool, initial_check_timeout: float) -> None:
        self._source = source
        self._services = source.services()
        self._sorry_counts = sorry_counts
        self._initial_check_timeout = initial_check_timeout
        self._vs_before_reload: dict[ServiceState, VirtualServer] = {}
        self._waiting_since: dict[ServiceState, float] = {}

    def inherit_waiting_times(self, previous: ServiceStatusReader) -> None:
        """Take over the waiting times of the services that a reload has left unchanged."""
        if not previous._waiting_since:
            return
        for service in self._services:
            was_waiting = service in previous._waiting_since
            if was_waiting and previous._vs_before_reload.get(service) == service.vs:
                self._waiting_since[service] = previous._waiting_since[service]

    @property
    def is_current(self) -> bool:
        """Whether the daemon still has the list of services that this reader was created with."""
        return self._services is self._source.services()

    def restart_waiting(self, indexes: Collection[int]) -> None:
        """Restart `initial_check_timeout` for the services at these indexes, which a reload has changed."""
        for index in indexes:
            self._waiting_since.pop(self._services[index], None)

    def snapshot_configuration(self) -> None:
        """Remember the virtual servers before a reload changes them."""
        self._vs_before_reload = {service: service.vs for service in self._waiting_since}

    def services(self, vip: Vip) -> list[ServiceStatus]:
        # `vip.missing` are the services that its `vip` block names, but that do not exist.
        missing = [ServiceStatus(f"{name} (not configured)", quorum=False) for name in vip.missing]
        return [*map(self._status_of, vip.targets), *missing]

    def awaited(self, vip: Vip, waited: float) -> list[str]:
        """Return the services whose first checks a new address still waits for, after `waited` seconds."""
        if waited >= self._initial_check_timeout:
            return []
        names = []
        for target in vip.targets:
            service = self._services[target.index]
            stays_empty = service.awaits_first_servers and waited >= EMPTY_POOL_WAIT
            if not stays_empty and not _has_final_verdicts(service):
                names.append(str(target.key))
        return names

    def works(self, target: Target) -> bool:
        """Return whether the checks have shown that a service works."""
        state, _ = self._status_of(target).answer()  # YES if checked, with quorum, and in the table
        is_up = state is Tristate.YES
        return is_up and _has_final_verdicts(self._services[target.index])

    def next_deadline(self) -> float:
        """Return when `initial_check_timeout` ends for the next service, or infinity."""
        deadlines = (since + self._initial_check_timeout for since in self._waiting_since.values())
        now = self._source.clock()
        return min((deadline for deadline in deadlines if deadline > now), default=math.inf)

    def _status_of(self, target: Target) -> ServiceStatus:
        service = self._services[target.index]
        sorry_serves = self._sorry_counts and bool(sorry_weight(service))
        return ServiceStatus(
            str(target.key),
            quorum=service.is_up or sorry_serves,
            all_checked=self._is_checked(service),
            in_table=self._is_in_table(target),
            owner=service.vs.name or "",  # `rule auto` groups the services by this name
            is_stranded=not sorry_serves and is_stranded(service),
        )

    def _is_in_table(self, target: Target) -> bool | None:
        """Return whether the table has the service with a server; None while changes are pending."""
        # `table_key` differs from `key` if a whole group is served through one firewall mark.
        entry = self._source.table().get(target.table_key)
        if entry is not None and entry.destinations:
            return True
        return False if self._source.is_table_synced() else None

    def _is_checked(self, service: ServiceState) -> bool:
        """Return whether all checks have run, or have had enough time since the first such call."""
        if service.has_first_verdicts:
            self._waiting_since.pop(service, None)
            return True
        now = self._source.clock()
        return now >= self._waiting_since.setdefault(service, now) + self._initial_check_timeout


def _has_final_verdicts(service: ServiceState) -> bool:
    """Return whether all checks of a service have a conclusive result.

    A check that is retrying after a failure has none. It still counts as up, although a new check may never
    have passed.
    """
    is_retrying = any(checker.up and checker.failures for checker in service.checkers())
    return service.has_first_verdicts and not is_retrying


def modules(
    names: Sequence[str], module_status: Callable[[str], Tristate | None] = lambda _name: None
) -> dict[str, Tristate]:
    """Return whether each kernel module works.

    The answer is that of `module_status`. If that returns None, it is whether the module is loaded or built
    in.
    """
    kernel_names = {name: _kernel_name(name) for name in names}
    # Every Tristate is true, even NO, so `or` replaces only None.
    return {name: module_status(kernel) or module(kernel) for name, kernel in kernel_names.items()}


def module(name: str) -> Tristate:
    """Return whether a kernel module is loaded or built in; UNKNOWN if the kernel's list is missing."""
    if (SYSTEM_MODULES / name).exists():
        return Tristate.YES
    try:
        listing = Path("/lib/modules", os.uname().release, "modules.builtin")
        built_in = disk.call(str(listing), listing.read_text)
    except OSError:
        return Tristate.UNKNOWN
    names = {_kernel_name(Path(line).name.split(".")[0]) for line in built_in.splitlines()}
    return Tristate.YES if name in names else Tristate.NO


def _kernel_name(name: str) -> str:
    return name.replace("-", "_")

"""An IPVS table in this process: for embedding, for `--dry-run`, and for tests.

It refuses what Linux 6.12 refuses, with the same errno; the contract tests check both. In addition it has
FULLNAT and local addresses, and tests can have steps refused (`refuse_next`), set counters, and read every
step that was tried (`history`).
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from ipaddress import IPv4Address
from typing import Final

from keepalive_py.config.model import Forwarding, LvsSyncDaemon, LvsTimeouts, TunnelType
from keepalive_py.dataplane import step_errors
from keepalive_py.dataplane.hints import INT_MAX
from keepalive_py.dataplane.interface import Counters, ServiceCounters, StepError
from keepalive_py.errors import KernelError
from keepalive_py.kernel.codecs.netlink import Outcome
from keepalive_py.net import MEMORY, Address, Endpoint, Family, family_of
from keepalive_py.plan.steps import (
    AddDestination,
    AddLocalAddress,
    AddService,
    DeleteDestination,
    DeleteLocalAddress,
    DeleteService,
    EditDestination,
    EditService,
    SetFwmarkRanges,
    Step,
)
from keepalive_py.plan.table import (
    OPTION_NAMES,
    Destination,
    FwmarkRange,
    Service,
    ServiceEntry,
    ServiceKey,
    Table,
)
from keepalive_py.system.switch_interval import TimeSlice

SCHEDULERS: Final = frozenset(
    ("rr", "wrr", "lc", "wlc", "lblc", "lblcr", "dh", "sh", "sed", "nq", "fo", "ovf", "mh", "twos", "none")
)
ENGINES: Final = frozenset(("sip",))
# The limits of the kernel's netlink policy.
MAX_SCHEDULER_LENGTH: Final = 15
MAX_ENGINE_LENGTH: Final = 16
DEFAULT_TIMEOUTS: Final = LvsTimeouts(tcp=900, tcpfin=120, udp=300)
NO_COUNTERS: Final = Counters()
MIN_HISTORY: Final = 50_000  # steps that are kept at least
MAX_UINT32: Final = 0xFFFFFFFF
MULTICAST_BITS: Final = 0b1110  # at the start of an IPv4 address
OK: Final = 0


@dataclass(slots=True)
class _ScriptedError:
    """An error that a test asked for."""

    errno: int
    matches: Callable[[Step], bool]
    remaining: int


@dataclass(slots=True)
class _Entry:
    """A service with its destinations. The methods return an errno, or OK."""

    service: Service
    counters: Counters = NO_COUNTERS
    destinations: dict[Endpoint, Destination] = field(default_factory=dict)
    destination_counters: dict[Endpoint, Counters] = field(default_factory=dict)
    local_addresses: list[Address] = field(default_factory=list)
    fwmark_ranges: tuple[FwmarkRange, ...] = ()

    def add_destination(self, destination: Destination, *, syncing: bool) -> int:
        if number := _destination_errno(self.service.key.family, destination, syncing=syncing):
            return number
        if destination.endpoint in self.destinations:
            return errno.EEXIST
        if not _can_be_destination(destination.endpoint.address):
            return errno.EINVAL
        self.destinations[destination.endpoint] = destination
        return OK

    def edit_destination(self, destination: Destination, *, syncing: bool) -> int:
        if number := _destination_errno(self.service.key.family, destination, syncing=syncing):
            return number
        if destination.endpoint not in self.destinations:
            return errno.ENOENT
        self.destinations[destination.endpoint] = destination
        return OK

    def delete_destination(self, endpoint: Endpoint) -> int:
        if self.destinations.pop(endpoint, None) is None:
            return errno.ENOENT
        self.destination_counters.pop(endpoint, None)
        return OK

    def add_local_address(self, address: Address) -> int:
        if family_of(address) is not self.service.key.family:
            return errno.EINVAL
        if address in self.local_addresses:
            return errno.EEXIST
        self.local_addresses.append(address)
        return OK

    def delete_local_address(self, address: Address) -> int:
        if address not in self.local_addresses:
            return errno.ENOENT
        self.local_addresses.remove(address)
        return OK


class MemoryDataplane:
    """A `Dataplane` that keeps its table in memory.

    - `schedulers` and `engines` are the schedulers and persistence engines that the simulated kernel has.
    - `table` is the initial content.
    - `unsupported(new, others)` returns why a destination cannot join the other destinations of its service,
      or "". The nftables dataplane uses this to try out steps under its own restrictions.
    """

    name = MEMORY
    stands_in_because = ""  # why no dataplane of the kernel could be used, if one was wanted
    service_options = OPTION_NAMES  # the optional settings of a service that it accepts: all
    supports_fwmarks = True

    def __init__(
        self,
        *,
        schedulers: Collection[str] = SCHEDULERS,
        engines: Collection[str] = ENGINES,
        table: Table | None = None,
        unsupported: Callable[[Destination, Mapping[Endpoint, Destination]], str] = lambda new, others: "",
    ) -> None:
        self.history: list[Step] = []
        self._schedulers = schedulers
        self._engines = engines
        self._unsupported = unsupported
        self._entries = {
            key: _Entry(entry.service, destinations=dict(entry.destinations))
            for key, entry in (table or {}).items()
        }
        self._timeouts = DEFAULT_TIMEOUTS
        # The running sync daemons, by whether they are the master.
        self._daemons: dict[bool, LvsSyncDaemon] = {}
        self._scripted_errors: list[_ScriptedError] = []

    # ------------------------------------------------------------ for tests

    def refuse_next(self, errno: int, matching: str | Callable[[Step], bool] = "", times: int = 1) -> None:
        """Refuse the next `times` steps that match: by a part of their text, or by a function."""
        text = matching if isinstance(matching, str) else ""
        matches = (lambda step: text in str(step)) if isinstance(matching, str) else matching
        self._scripted_errors.append(_ScriptedError(errno, matches, times))

    def set_counters(self, key: ServiceKey, counters: Counters, endpoint: Endpoint | None = None) -> None:
        """Set the counters of a service, or of one of its destinations. Raises KeyError."""
        entry = self._entries[key]
        if endpoint is None:
            entry.counters = counters
        else:
            # The inner look-up raises the KeyError for an unknown destination.
            entry.destination_counters[entry.destinations[endpoint].endpoint] = counters

    # ------------------------------------------------------------ the interface

    async def open(self) -> None:
        """Do nothing."""

    def watch(self, changed: Callable[[], None]) -> None:
        """Do nothing: no other program can change this table."""

    async def close(self) -> None:
        """Keep the table, as the kernel does."""

    async def read(self) -> Table:
        return self.table()

    def table(self) -> Table:
        return {
            key: ServiceEntry(
                entry.service,
                dict(entry.destinations),
                tuple(entry.local_addresses),
                fwmark_ranges=entry.fwmark_ranges,
            )
            for key, entry in self._entries.items()
        }

    async def apply(self, steps: Sequence[Step]) -> list[StepError]:
        refusals = []
        time_slice = TimeSlice()
        for step in steps:
            self._record(step)
            refusals.append(self._scripted_refusal(step) or self.execute(step))
            await time_slice.checkpoint()
        return [refusal for refusal in refusals if refusal is not None]

    async def unmet_requirements(self, table: Table) -> list[str]:
        return []

    async def flush(self) -> None:
        self._entries.clear()

    async def counters(self, *, servers: bool = True) -> dict[ServiceKey, ServiceCounters]:
        counters: dict[ServiceKey, ServiceCounters] = {}
        time_slice = TimeSlice()
        for key, entry in list(self._entries.items()):
            known = entry.destination_counters
            destinations = {
                endpoint: known.get(endpoint, NO_COUNTERS) for endpoint in entry.destinations if servers
            }
            counters[key] = ServiceCounters(entry.counters, destinations)
            await time_slice.checkpoint()
        return counters

    async def timeouts(self) -> LvsTimeouts:
        return self._timeouts

    async def set_timeouts(self, timeouts: LvsTimeouts) -> None:
        # As in the kernel, 0 leaves a timeout unchanged.
        changes = {name: seconds for name, seconds in asdict(timeouts).items() if seconds}
        self._timeouts = replace(self._timeouts, **changes)

    async def sync_daemons(self) -> list[tuple[LvsSyncDaemon, bool]]:
        return [(daemon, master) for master, daemon in self._daemons.items()]

    async def start_sync_daemon(self, daemon: LvsSyncDaemon, *, master: bool) -> None:
        # The sync protocol cannot describe a destination of another family than its service.
        if any(
            endpoint.family is not key.family
            for key, entry in self._entries.items()
            for endpoint in entry.destinations
        ):
            raise KernelError("start the sync daemon", errno.EINVAL)
        self._daemons[master] = daemon

    async def stop_sync_daemon(self, daemon: LvsSyncDaemon, *, master: bool) -> None:
        self._daemons.pop(master, None)

    # ------------------------------------------------------------ one step

    def execute(self, step: Step) -> StepError | None:
        if isinstance(step, AddDestination | EditDestination) and (entry := self._entries.get(step.key)):
            reason = self._unsupported(step.destination, entry.destinations)
            # An invalid destination gets the kernel's usual error, which takes precedence over `reason`.
            if reason and not _destination_errno(step.key.family, step.destination, syncing=False):
                return StepError(step, errno.EOPNOTSUPP, reason)
        # The fallback: adding an existing service or destination edits it, and editing a missing one adds it.
        return step_errors.run_with_fallback(step, self._run)

    def _record(self, step: Step) -> None:
        """Add the step to the history, whose length is bounded for daemons that run for months."""
        self.history.append(step)
        if len(self.history) > 2 * MIN_HISTORY:
            del self.history[:-MIN_HISTORY]

    def _scripted_refusal(self, step: Step) -> StepError | None:
        for error in self._scripted_errors:
            if error.matches(step):
                error.remaining -= 1
                if not error.remaining:
                    self._scripted_errors.remove(error)
                return step_errors.refusal(step, Outcome(error.errno, ""))
        return None

    def _run(self, step: Step) -> Outcome:
        return Outcome(self._execute(step), "")

    def _execute(self, step: Step) -> int:
        if isinstance(step, AddService | EditService):
            return self._put_service(step.service, new=isinstance(step, AddService))
        entry = self._entries.get(step.key)
        if entry is None:
            return errno.ESRCH
        match step:
            case DeleteService(key):
                del self._entries[key]
                return OK
            case AddDestination(_, destination):
                return entry.add_destination(destination, syncing=bool(self._daemons))
            case EditDestination(_, destination):
                return entry.edit_destination(destination, syncing=bool(self._daemons))
            case DeleteDestination(_, endpoint):
                return entry.delete_destination(endpoint)
            case AddLocalAddress(_, address):
                return entry.add_local_address(address)
            case DeleteLocalAddress(_, address):
                return entry.delete_local_address(address)
            case SetFwmarkRanges(_, ranges):
                entry.fwmark_ranges = ranges
                return OK
        raise TypeError(step)

    def _put_service(self, service: Service, *, new: bool) -> int:
        """Check in the order of the kernel, then add or edit the service."""
        entry = self._entries.get(service.key)
        if _is_out_of_range(service):
            return errno.EINVAL
        if new and entry is not None:
            return errno.EEXIST
        if not new and entry is None:
            return errno.ESRCH
        if service.scheduler not in self._schedulers:
            return errno.ENOENT
        if service.persistence_engine and service.persistence_engine not in self._engines:
            return errno.ENOENT
        if service.key.family is Family.INET6 and not 1 <= service.netmask <= 128:
            return errno.EINVAL
        if entry is None:
            self._entries[service.key] = _Entry(service)
        else:
            entry.service = service
        return OK


def _destination_errno(family: Family, destination: Destination, *, syncing: bool) -> int:
    """Return the first error in the order of the kernel's checks, or OK. `syncing`: a sync daemon runs."""
    if not -INT_MAX - 1 <= destination.weight <= INT_MAX or destination.u_threshold > MAX_UINT32:
        return errno.EINVAL
    # A destination of another family than its service needs TUN, and is refused while a sync daemon runs.
    if destination.endpoint.family is not family and (
        syncing or destination.forwarding is not Forwarding.TUN
    ):
        return errno.EINVAL
    if destination.weight < 0 or destination.l_threshold > destination.u_threshold:
        return errno.ERANGE
    if destination.u_threshold > INT_MAX:  # it fits the 32-bit attribute (the first test), but not an int
        return errno.EINVAL
    if destination.tunnel.type is TunnelType.GUE and not destination.tunnel.port:
        return errno.EINVAL
    return OK


def _is_out_of_range(service: Service) -> bool:
    """Return whether a number or a name does not fit into its netlink attribute."""
    key = service.key
    return (
        (key.endpoint is None and not key.fwmark)
        or len(service.scheduler) > MAX_SCHEDULER_LENGTH
        or len(service.persistence_engine or "") > MAX_ENGINE_LENGTH
        or not 0 <= service.persistence_timeout <= MAX_UINT32
        or not 0 <= service.netmask <= MAX_UINT32
    )


def _can_be_destination(address: Address) -> bool:
    """Return whether the kernel accepts the address as unicast.

    The real kernel accepts more if the address is one of its own, which is not simulated.
    """
    if isinstance(address, IPv4Address):
        number = int(address)
        return 0 < number < MAX_UINT32 and number >> 28 != MULTICAST_BITS
    return not (
        address.is_multicast or address.is_unspecified or address.is_link_local or address.ipv4_mapped
    )

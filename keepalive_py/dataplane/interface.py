"""The interface of all dataplanes.

The methods that touch the table are coroutines, and none may block the event loop for more than a few
milliseconds: large batches are divided. Call `open` first and `close` last.

`apply` tries every step in order, and returns those that were refused; it raises only if the dataplane itself
is gone. As in keepalived, steps are idempotent: adding an entry that exists edits it, editing a missing entry
adds it, and deleting a missing entry succeeds.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from keepalive_py.config.model import LvsSyncDaemon, LvsTimeouts
from keepalive_py.net import Endpoint
from keepalive_py.plan.steps import Step
from keepalive_py.plan.table import ServiceKey, Table

# A callback that a long reading of the table calls at intervals. It writes the urgent changes, such as the
# removal of a failed server, so that they need not wait for the end of the reading.
LetPass = Callable[[], Awaitable[object]]


async def nothing_passes() -> None:
    """Do nothing. This is the `LetPass` callback of a reader that has no changes to write."""


@dataclass(frozen=True, slots=True)
class StepError:
    """A step that the kernel refused. `hint` says what the operator can do."""

    step: Step
    errno: int
    hint: str = ""


@dataclass(frozen=True, slots=True)
class Counters:
    """The statistics of a service or destination since it was added. Rates are per second."""

    connections: int = 0
    packets_in: int = 0
    packets_out: int = 0
    bytes_in: int = 0
    bytes_out: int = 0
    connection_rate: int = 0
    packet_rate_in: int = 0
    packet_rate_out: int = 0
    byte_rate_in: int = 0
    byte_rate_out: int = 0
    active_connections: int = 0  # destinations only
    inactive_connections: int = 0
    persistent_connections: int = 0


@dataclass(frozen=True, slots=True)
class ServiceCounters:
    """The statistics of a service and of its destinations.

    Without `knows_open_connections` the active, inactive and persistent connections mean nothing."""

    service: Counters
    destinations: Mapping[Endpoint, Counters] = field(default_factory=dict)
    knows_open_connections: bool = True


class Dataplane(Protocol):
    """A table of services and real servers that forwards traffic.

    A dataplane can have two optional members:

    - `min_batch`, if each call of `apply` is expensive: the number of services that it wants at once.
    - `read_in_slices(let_pass)`, if it can be changed during a reading. That method calls `let_pass` between
      two slices of the reading, and returns the table including the changes that `let_pass` has made.
    """

    name: str

    @property
    def service_options(self) -> Collection[str]:
        """Return the names of the ServiceOptions that the dataplane stores."""

    @property
    def supports_fwmarks(self) -> bool:
        """Return whether the dataplane accepts SetFwmarkRanges, so that groups can be served by fwmark."""

    async def open(self) -> None:
        """Load the module and open the socket. Raises FeatureMissing, KernelError."""

    async def close(self) -> None:
        """Close all descriptors. The table stays."""

    def watch(self, changed: Callable[[], None]) -> None:
        """Call `changed` when another program changes our part of the table, if the dataplane notices. Called
        before anything else but `open`."""

    async def read(self) -> Table:
        """Return the table: services in any order, destinations in the order in which they were added."""

    async def apply(self, steps: Sequence[Step]) -> list[StepError]:
        """Execute the steps and return those that were refused."""

    async def unmet_requirements(self, table: Table) -> list[str]:
        """Return what the system lacks for these services, with the command that repairs it if there is one.
        Nothing is changed."""

    async def flush(self) -> None:
        """Remove every service, ours or not."""

    async def counters(self, *, servers: bool = True) -> dict[ServiceKey, ServiceCounters]:
        """Return the statistics of the whole table. Without `servers`, those of destinations may be
        missing."""

    async def timeouts(self) -> LvsTimeouts:
        """Return the connection timeouts in seconds."""

    async def set_timeouts(self, timeouts: LvsTimeouts) -> None:
        """Change the timeouts that are not 0."""

    async def start_sync_daemon(self, daemon: LvsSyncDaemon, *, master: bool) -> None:
        """Start the connection synchronisation as master or backup."""

    async def stop_sync_daemon(self, daemon: LvsSyncDaemon, *, master: bool) -> None:
        """Stop the connection synchronisation in that role."""

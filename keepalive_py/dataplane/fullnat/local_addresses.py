"""The local addresses of FULLNAT services, on the interfaces that the configuration names.

A *local address* is a source address that FULLNAT gives to the packets for real servers.
The list of addresses is the same as for the IPVS table and the checks (`plan.desired.local_addresses`).

- An address is added before the first service or check needs it, and again if another program removes it.
  `AddressPlacement` tells the neighbours about it, by gratuitous ARP or a neighbour advertisement.
- An address that is no longer configured is *leaving*. It stays while a session uses it, because the real
  server sends its answers there. The daemon looks for such sessions every 5 s, or less often if that would
  take more than 2 % of a processor.
- An address that is still configured, but now without an interface, is *routed*. It is removed without
  waiting for its sessions, because new sessions keep coming.
- When the table is emptied, all addresses are removed at once.

Only addresses that we added are removed. They are recognized by their protocol attribute in the kernel
(IFA_PROTO) and by a file in the state directory. Nothing is added for DPVS, which has local addresses itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from typing import Any, Final

from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.config.pool_change import PoolChange
from keepalive_py.errors import FeatureMissing, KeepaliveError
from keepalive_py.kernel.address_ownership import Ownership
from keepalive_py.kernel.address_placement import AddressPlacement, Outcome
from keepalive_py.kernel.codecs.rtnetlink import LOCAL
from keepalive_py.kernel.links import Listener, Rtnetlink
from keepalive_py.kernel.timed_thread import timed_in_thread
from keepalive_py.net import KERNEL_DATAPLANES, Address
from keepalive_py.plan.desired import local_addresses
from keepalive_py.problem import Problem
from keepalive_py.sessions import kernel as sessions
from keepalive_py.system import log
from keepalive_py.system.conditions import Condition
from keepalive_py.system.log import LogOnce
from keepalive_py.system.pacing import FOLLOW_UP, Pace

FILE: Final = "local_addresses.json"
REMOVAL_INTERVAL: Final = 5.0  # s between two attempts to remove addresses that had sessions
SEARCH_SHARE: Final = 0.02  # of a processor, for finding their sessions
SETTLE_TIME: Final = 0.2  # s in which further changes are collected before the addresses are read


def configured_addresses(config: Config) -> dict[Address, str]:
    """Return the local addresses that are to be added, with their interface."""
    return {
        address: interface
        for vs in config.virtual_servers
        for address, interface in local_addresses(vs, config).items()
        if interface
    }


def routed_addresses(config: Config) -> set[Address]:
    """Return the local addresses for which the configuration names no interface."""
    return {
        address
        for vs in config.virtual_servers
        for address, interface in local_addresses(vs, config).items()
        if not interface
    }


def addresses_in_use(among: Collection[Address]) -> set[Address]:
    """Return those of these local addresses that have a session. The reading ends when each has shown one.
    Blocks. Raises KeepaliveError, OSError."""
    unseen = {address.packed for address in among}
    if not unseen:
        return set()
    with contextlib.suppress(FeatureMissing):  # the table of nftables has gone with its last service
        for session in sessions.read_with_local_addresses():
            unseen.discard(session.local)
            if not unseen:
                break
    return {address for address in among if address.packed not in unseen}


class LocalAddresses(Component):
    """The component that puts the local addresses on their interfaces, through a `LocalAddressTask`.

    It is idle while no configuration has a local address with an interface. A reload that replaces the
    address A by B takes these steps:

    1. `prepare` adds B, and notes that A is leaving.
    2. The daemon changes the table, so that new sessions use B.
    3. `configure` schedules a search for the sessions of A. The search is repeated until it finds none, and
       then A is removed.

    The daemon calls `prepare_pools` and `follow_pools` in place of these two if only real servers change.

    `dataplane` is the name of the dataplane, `directory` the state directory, or ""."""

    name = "local addresses"

    def __init__(
        self,
        dataplane: str,
        directory: str,
        *,
        in_use: Callable[[Collection[Address]], set[Address]] = addresses_in_use,
    ) -> None:
        self.active = dataplane in KERNEL_DATAPLANES
        self.ownership = Ownership(directory, FILE)  # the saved list of the addresses that we have added
        self.in_use = in_use
        self.task: LocalAddressTask | None = None
        self._logged = LogOnce()
        self.condition = Condition()  # has the problems that the operator sees, and times the retries

    async def prepare(self, config: Config) -> None:
        """Add the addresses of `config`. Others are removed after `configure`."""
        configured = configured_addresses(config) if self.active else {}
        with self.reporting_errors():
            if self.task is None:
                self.ownership.load()
                # `places` are the addresses that an earlier process has added. They may have to be removed.
                if not (self.active and (configured or self.ownership.places)):
                    return
                self.task = LocalAddressTask(self, Rtnetlink(), Listener())
            self._logged.forget_all()
            self.task.configured = configured
            await self.task.place(used=None)  # the sessions are unknown, so nothing is removed

    async def configure(self, config: Config) -> None:
        if self.task is not None:
            self.task.routed = routed_addresses(config) if self.task.leaving else set()
            self.task.schedule_removal()

    async def prepare_pools(self, change: PoolChange) -> None:
        # `alters` compares the function's results for the changed virtual servers, before and after.
        if change.alters(configured_addresses):
            await self.prepare(change.config)

    async def follow_pools(self, change: PoolChange) -> None:
        await self.configure(change.config)

    async def close(self, *, keep_table: bool) -> None:
        if self.task is None:
            return
        with self.reporting_errors():
            if not keep_table:
                self.task.configured = {}
                await self.task.place(used=())  # no session counts, so all addresses are removed
        self.condition.forget()
        self.task.close()
        self.task = None

    def status(self) -> dict[str, Any]:
        """Return the addresses, and those that are removed when their sessions have ended."""
        task = self.task
        if task is None:
            return {"bound": {}, "leaving": {}}
        return {
            "bound": {str(address): name for address, name in task.configured.items()},
            "leaving": {str(address): name for address, name in task.leaving.items()},
        }

    def warn_once(self, text: str) -> None:
        """Log a warning once per configuration."""
        if self._logged.is_new(text):
            log.event(text)

    def report(self, failures: Collection[str]) -> None:
        """Replace the problems, and try again while there are any."""

        def remedy(text: str) -> str:
            if text.endswith(os.strerror(errno.EPERM)):
                return "grant the daemon CAP_NET_ADMIN and CAP_NET_RAW"
            return "correct the interface in the local_address_group, or create it"

        self.condition.set(
            Problem("local_address_not_set", text, "local addresses", "", remedy(text)) for text in failures
        )
        if failures and self.task is not None:
            self.condition.retry(self.task.on_notification)  # which schedules another `place`

    @contextlib.contextmanager
    def reporting_errors(self) -> Iterator[None]:
        try:
            yield
        except (KeepaliveError, OSError) as error:
            self.report([str(error)])


class LocalAddressTask:
    """Adds and removes the addresses, and follows changes by other programs.

    `listener` becomes readable when the host's addresses or links change. `placement` reads our addresses
    from the kernel (`found`), and makes them match a mapping from address to interface (`place`).
    """

    def __init__(self, owner: LocalAddresses, kernel: Rtnetlink, listener: Listener) -> None:
        self.owner = owner
        self.kernel = kernel
        self.listener = listener
        self.placement = AddressPlacement[str](kernel, owner.ownership, {}, mark=LOCAL)
        self.configured: dict[Address, str] = {}
        self.leaving: dict[Address, str] = {}  # not configured any more, but in use
        self.routed: set[Address] = set()  # the owner fills it only while some address is leaving
        self.loop = asyncio.get_running_loop()
        self.loop.add_reader(listener, self.on_notification)
        self.check_timer: asyncio.TimerHandle | None = None
        self.checking: asyncio.Task[None] | None = None
        self.removal_timer: asyncio.TimerHandle | None = None
        self.removing: asyncio.Task[None] | None = None
        # Lengthens the pause after a costly search for sessions, to keep within SEARCH_SHARE.
        self.pace = Pace(FOLLOW_UP, share=SEARCH_SHARE, interval=REMOVAL_INTERVAL)

    async def place(self, used: Collection[Address] | None = None) -> None:
        """Add the configured addresses, and remove those of ours that are neither configured nor in `used`.

        `used` has the addresses that still have sessions. None means that this is unknown, so no address is
        removed. Raises KeepaliveError, OSError.
        """
        absent_links, self.leaving, outcome = await self.kernel.run(self._place, dict(self.configured), used)
        missing = [
            f"there is no interface {name}" for name in absent_links if name in self.configured.values()
        ]
        self.owner.report([*missing, *outcome.errors])
        self.log_outcome(outcome)

    def _place(
        self, configured: Mapping[Address, str], used: Collection[Address] | None
    ) -> tuple[list[str], dict[Address, str], Outcome]:
        """Return the missing interfaces, the leaving addresses, and the changes that were made.

        This runs in the single worker thread of `kernel`, so two calls never overlap.
        """
        names = {*configured.values(), *self.owner.ownership.interfaces()}
        links = self.kernel.links()
        # AddressPlacement lets its user choose a key for each interface. Here the key is the name itself.
        self.placement.interfaces = {name: name for name in names if name in links}
        leaving: dict[Address, str] = {}
        for address, name in self.placement.found().items():
            # `name` is None if the address is on none of those interfaces.
            if name is None or address in configured:
                continue
            may_have_sessions = used is None or address in used
            if may_have_sessions:
                leaving[address] = name
        absent_links = sorted(names - links.keys())
        outcome = self.placement.place({**leaving, **configured})  # removes all other addresses of ours
        return absent_links, leaving, outcome

    def log_outcome(self, outcome: Outcome) -> None:
        repaired = set(outcome.repaired)
        for address in outcome.moved:  # added or removed
            name = self.configured.get(address)
            if name is None:
                log.info(f"Local address {address} removed", address=str(address))
            elif address in repaired:
                log.event(
                    f"Local address {address} was removed from {name}, added again", address=str(address)
                )
            else:
                log.info(f"Local address {address} added to {name}", address=str(address))
        for address, name in outcome.foreign:
            self.owner.warn_once(
                f"Local address {address} on {name} was not added by keepalive-py: used, never removed"
            )

    # ------------------------------------------------------------ changes by other programs

    def on_notification(self) -> None:
        self.listener.drain()
        if self.check_timer is None:
            self.check_timer = self.loop.call_later(SETTLE_TIME, self._start_check)

    def _start_check(self) -> None:
        self.check_timer = None
        self.checking = self.loop.create_task(self.check(), name="local addresses were changed")

    async def check(self) -> None:
        """Add the addresses again that another program removed."""
        with self.owner.reporting_errors():
            await self.place(used=None)

    # ------------------------------------------------------------ addresses without sessions

    def schedule_removal(self) -> None:
        if self.removal_timer is None and self.leaving:
            pause = max(REMOVAL_INTERVAL, self.pace.remaining)
            self.removal_timer = self.loop.call_later(pause, self._start_removal)

    def _start_removal(self) -> None:
        self.removing = self.loop.create_task(self._remove_unused(), name="local addresses")

    async def _remove_unused(self) -> None:
        """Remove the leaving addresses that are routed or have no session, and schedule the next attempt."""
        leaving_before = set(self.leaving)
        searched = leaving_before - self.routed
        configured_before = set(self.configured)
        try:
            with self.owner.reporting_errors():
                used, cost = await timed_in_thread(None, partial(self.owner.in_use, searched))
                self.pace.after(cost)
                # A reload may have dropped further addresses during the search. Their sessions were not
                # looked for, so keep these addresses until the next search.
                kept_unsearched = configured_before.union(self.leaving) - leaving_before
                await self.place(used | kept_unsearched)
        finally:
            # Cleared only now, so that a reload during the search does not start a second one.
            self.removal_timer = None
        self.schedule_removal()

    def close(self) -> None:
        for pending in (self.removal_timer, self.check_timer, self.removing, self.checking):
            if pending is not None:
                pending.cancel()
        self.loop.remove_reader(self.listener)
        self.listener.close()
        self.kernel.close()

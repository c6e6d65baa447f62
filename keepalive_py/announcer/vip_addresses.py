"""Put each virtual address on the interface for its state, from which the routing daemon announces it.

The announcer's task passes an `Announcement`, which has the state of each address. A state has a `Position`,
and each position has an interface. `AddressPlacement` makes the moves, in the thread of `Rtnetlink.run`. Its
`Reading` says which interfaces have each address; `Reading.others` are the addresses of other programs.

| position | interface in `bgp_announcer` | the routing daemon |
|---|---|---|
| ANNOUNCE | `interface` | exports the address |
| DRAIN | `drain_interface` | exports it with a lower preference |
| HOLD | `not_announced_interface` | does not export it: the address is *withheld* |

A fourth interface is the target of the *local routes*, which attract the answers to FULLNAT's local
addresses. Setting that interface up announces the routes, and setting it down withdraws them.

Other programs interfere in two ways:

- They move one of our addresses. That is *drift*, which is repaired or only reported.
- They put a virtual address on an exported interface. We then *adopt* the address and move it like ours,
  unless it is *reserved* for another use, such as a BGP session (see `adoption`).
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from keepalive_py.announcer.adoption import BGP_PORT, BOUND_ADDRESS, router_addresses
from keepalive_py.announcer.announcement import Announcement
from keepalive_py.announcer.drift_log import DriftLog
from keepalive_py.announcer.policy import VipState
from keepalive_py.announcer.reporter import Reporter
from keepalive_py.config.blocks.bgp_announcer import HOLD_INTERFACE, NO_INTERFACE, BgpAnnouncer
from keepalive_py.config.blocks.session_replication import LOCAL_INTERFACE
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.address_ownership import NamedPlace, Ownership
from keepalive_py.kernel.address_placement import AddressPlacement, Outcome, Position, Reading
from keepalive_py.kernel.links import Rtnetlink
from keepalive_py.net import Address
from keepalive_py.problem import Problem, Severity
from keepalive_py.system import log

POSITIONS: Final = {
    VipState.NOT_ANNOUNCED: Position.HOLD,
    VipState.ANNOUNCED: Position.ANNOUNCE,
    VipState.LAST_RESORT: Position.DRAIN,
    VipState.DRAINING: Position.DRAIN,
    VipState.WITHDRAWN: Position.HOLD,
}
VISIBLE_STATES: Final = {Position.ANNOUNCE: VipState.ANNOUNCED, Position.DRAIN: VipState.DRAINING}


@dataclass(frozen=True, slots=True)
class DriftHandler:
    """What to do when other programs move addresses: `repairs` returns whether to move them back, and
    `report` takes a description."""

    repairs: Callable[[], bool]
    report: Callable[[str], None]


class VipAddresses:
    """Moves the addresses, and notices those that other programs have moved.

    Call `load` once, `configure` for each configuration, and `update` when the announcement has changed or
    `needs_update` is set. A failed update sets `needs_update`, so it is retried. With `delete_before_add`, an
    address leaves its old interface first; FRR would otherwise keep the attributes of the old route.
    """

    def __init__(
        self,
        kernel: Rtnetlink,
        block: BgpAnnouncer,
        reporter: Reporter,
        drift: DriftHandler,
        clock: Callable[[], float],
        *,
        delete_before_add: bool,
    ) -> None:
        self.needs_update = True
        self.served: frozenset[Address] = frozenset()  # the addresses of all virtual servers
        self.error = ""  # of the last update
        self._unsaved = ""  # why that update could not write `ownership`
        # The addresses that the last update wanted to announce, and that the last reading did not find.
        self.missing: frozenset[Address] = frozenset()
        self.is_reading_current = False  # otherwise that reading is older than the update, or there is none
        self.lacks_local_routes = False  # their interface could not be set up
        self._kernel = kernel
        self._reporter = reporter
        self._drift = drift
        self._drift_log = DriftLog(reporter, drift.report, clock)
        self.ownership = Ownership(block.state_directory)  # the addresses that we added or adopted
        interfaces = {Position.ANNOUNCE: block.interface, Position.DRAIN: block.drain_interface}
        if block.not_announced_interface != NO_INTERFACE:
            interfaces[Position.HOLD] = block.not_announced_interface
        # Only our default interface is kept down, because one that the operator names may have other uses.
        kept_down = {HOLD_INTERFACE} if block.not_announced_interface == HOLD_INTERFACE else set()
        self._placement = AddressPlacement(
            kernel, self.ownership, interfaces, gap=delete_before_add, kept_down=kept_down
        )
        self._interface = block.interface
        self._exported_interfaces = frozenset((block.interface, block.drain_interface))
        self._hold_interface = block.not_announced_interface
        self._reading = Reading()  # where the kernel had the addresses after the last update
        self._last_positions: dict[Address, Position] = {}  # where that update wanted them
        self._reserved: dict[Address, str] = {}  # reserved by the configuration, with the reason
        self._router_addresses: set[Address] = set()  # reserved because the routing daemon uses them

    @property
    def adopted(self) -> set[Address]:
        return {address for address, _ in self.ownership.adopted}

    def configure(self, reserved: Mapping[Address, str], served: frozenset[Address]) -> None:
        """Take the `reserved` addresses, each with why it must not be adopted, and all `served` ones."""
        self.served = served
        self._reserved = dict(reserved)
        self._router_addresses.clear()
        self.needs_update = True

    def announced_by_host(self) -> list[Address]:
        """Return the addresses that other programs have put on the interface of announced addresses."""
        return [address for address, names in self._reading.others.items() if self._interface in names]

    def knows_router(self, own_addresses: frozenset[Address]) -> bool:
        """Return whether `update` has already been given all these addresses of the routing daemon."""
        return own_addresses <= self._router_addresses

    def is_withheld(self, address: Address) -> bool:
        """Return whether an update has tried to withdraw the address, and none has announced it since."""
        return self._last_positions.get(address) is Position.HOLD

    def exporting_interfaces(self, address: Address) -> list[str]:
        """Return the interfaces with this address that the routing daemon is meant to export."""
        return sorted(self._reading.interfaces_of(address) & self._exported_interfaces)

    def other_interfaces(self, address: Address) -> list[str]:
        """Return the interfaces with this address that are not the announcer's."""
        return sorted(
            self._reading.interfaces_of(address) - self._exported_interfaces - {self._hold_interface}
        )

    # ------------------------------------------------------------ moving the addresses

    async def load(self) -> Announcement:
        """Make the interfaces. Return what is announced already."""
        await self._kernel.run(self.ownership.load)
        await self._kernel.run(self._placement.prepare)
        await self._kernel.run(self._placement.find_unrecorded_moves)
        positions = await self._kernel.run(self._placement.found)
        self._reading = self._placement.reading  # `found` has just renewed it
        vips = {
            address: VISIBLE_STATES[position]
            for address, position in positions.items()
            if position in VISIBLE_STATES
        }
        local = (await self._kernel.run(self._kernel.links)).get(LOCAL_INTERFACE)
        return Announcement(vips, has_local_routes=local is not None and local.up)

    async def update(self, announcement: Announcement, used_by_router: Collection[Address] = ()) -> None:
        """Put every address on the interface of its state, and remove all others of ours.

        The local routes are announced before the addresses move, and withdrawn afterwards. If the
        configuration has no local routes, their interface is left as it is, because the routing daemon may
        still have those of an earlier file. `used_by_router` are the addresses that the routing daemon uses
        itself.
        """
        self.needs_update = False
        positions = {address: POSITIONS[state] for address, state in announcement.vips.items()}
        repair = self._drift.repairs()
        self.lacks_local_routes = False
        if announcement.has_local_routes:  # they are to be announced; `ensure_dummy` sets the interface up
            self.lacks_local_routes = not await self._switch_local_routes(self._kernel.ensure_dummy)
        try:
            if repair:
                self._drift_log.log_restored(await self._kernel.run(self._placement.restore_interfaces))
            self._router_addresses.update(used_by_router)
            await self._move_addresses(positions, repair=repair)
            self._note_missing(positions, is_reading_current=True)
        except (KeepaliveError, OSError) as error:
            self.needs_update = True
            self.error = str(error)
            self._reporter.warn_once("address_update_failed", f"Address update failed: {error}; retrying")
            with contextlib.suppress(KeepaliveError, OSError):  # create missing interfaces for the retry
                await self._kernel.run(self._placement.prepare)
            self._note_missing(positions, is_reading_current=await self._read_again())
        if announcement.local.ranges and not announcement.has_local_routes:  # configured, but withheld
            await self._switch_local_routes(self._kernel.set_down)

    async def _read_again(self) -> bool:
        try:
            await self._kernel.run(self._placement.found)
        except (KeepaliveError, OSError):
            return False
        return True

    def _note_missing(self, positions: Mapping[Address, Position], *, is_reading_current: bool) -> None:
        reading = self._placement.reading
        self.is_reading_current = is_reading_current
        self.missing = frozenset(
            address
            for address, position in positions.items()
            if position is not Position.HOLD and reading.interfaces_of(address) <= {self._hold_interface}
        )

    async def _move_addresses(self, positions: dict[Address, Position], *, repair: bool) -> None:
        """Adopt, give back and move addresses. Raise KeepaliveError, OSError."""
        placement = self._placement
        candidates = self._adoption_candidates(positions)
        await self._choose_adoptions(candidates, positions)
        outcome = await self._kernel.run(placement.place, positions, repair=repair)
        self._drift_log.log_outcome(outcome)
        self._note_refusals(outcome)
        self._drift_log.note_repairs(outcome.repaired, positions)
        self._reading = placement.reading
        self._last_positions = positions

        # Another program has added an address since the previous reading. Run again, so that it is adopted
        # now.
        if self._adoption_candidates(positions) - candidates:
            await self._move_addresses(positions, repair=repair)
            return
        for problem in self._immovable_addresses():
            self._reporter.warn_once("address_misplaced", str(problem))

    async def _choose_adoptions(
        self, candidates: set[NamedPlace], positions: dict[Address, Position]
    ) -> None:
        """Let the next move adopt the candidates that are not reserved.

        An adopted address that is now reserved, or has no position, goes back to the host if a virtual server
        still uses it.
        """
        await self._reserve_session_addresses(candidates, positions)
        unreserved = positions.keys() - self._reserved.keys() - self._router_addresses
        await self._return_to_host(self.served - unreserved)
        chosen = {(address, interface) for address, interface in candidates if address in unreserved}
        # `place` treats the `adoptable` pairs of address and interface as ours, whoever has added them.
        self._placement.adoptable = self.ownership.adopted | chosen

    async def _return_to_host(self, addresses: Iterable[Address]) -> None:
        returned = self.adopted.intersection(addresses)
        if returned:
            await self._kernel.run(self._placement.give_back, returned)  # also removes them from `adopted`
        for address in sorted(returned, key=str):
            log.info(f"VIP {address} is the host's own again", address=str(address))

    def _adoption_candidates(self, addresses: Iterable[Address]) -> set[NamedPlace]:
        """Return each address that another program has put on an exported interface, with that interface."""
        candidates = set()
        for address in addresses:
            if address not in self._reserved:
                names = self._reading.others.get(address, frozenset()) & self._exported_interfaces
                candidates |= {(address, name) for name in names}
        return candidates

    async def _reserve_session_addresses(
        self, candidates: Iterable[NamedPlace], positions: Mapping[Address, Position]
    ) -> None:
        """Note the addresses that BGP sessions use, so that they are not adopted.

        The list of all sockets is too long to read at each update. So it is read only before an address is
        adopted, and before an adopted address is moved. The second read is needed because the routing daemon
        may have started after the adoption.
        """
        for address, name in candidates:
            if address in self._router_addresses:
                continue
            is_new_adoption = (address, name) not in self._placement.adoptable
            will_move = positions[address] != self._last_positions.get(address)
            if is_new_adoption or will_move:
                self._router_addresses |= await self._kernel.run(self._kernel.addresses_using, BGP_PORT)
                return

    async def _switch_local_routes(self, change: Callable[[str], object]) -> bool:
        """Set the interface of the local routes up or down with `change`, and return whether that worked.

        An error is only logged and retried, so that it does not delay the addresses. The routing monitor
        shows its effect as a wrong export.
        """
        try:
            await self._kernel.run(change, LOCAL_INTERFACE)
        except (KeepaliveError, OSError) as error:
            self.needs_update = True
            self._reporter.warn_once("export_mismatch", f"Cannot switch the local routes: {error}; retrying")
            return False
        return True

    async def remove_all(self, still_served: Iterable[Address] = ()) -> None:
        """Give back the adopted addresses that are `still_served`, and remove all others. Raise
        KeepaliveError, OSError."""
        await self._return_to_host(still_served)
        self._placement.adoptable = self.ownership.adopted  # adopt nothing new
        await self._kernel.run(self._placement.place, {})
        await self._kernel.run(self._kernel.set_down, LOCAL_INTERFACE)

    # ------------------------------------------------------------ problems and log lines

    def problems(self) -> Iterator[Problem]:
        if self.error:
            what = "the virtual addresses are not on the interfaces of their states"
            remedy = "fix the cause; the update is repeated"
            yield Problem("address_update_failed", what, "", self.error, remedy, Severity.CRITICAL)
        if self._unsaved:
            what = "the addresses move as usual, but a crash could leave one behind"
            remedy = "make room, and let only the daemon's user write to the directory"
            yield Problem("state_not_saved", what, self.ownership.path or "", self._unsaved, remedy)
        yield from self._drift_log.problems()
        yield from self._immovable_addresses()

    def _immovable_addresses(self) -> Iterator[Problem]:
        """Yield the addresses that are on an exported interface, and that we cannot remove from it."""
        reserved = self._reserved | router_addresses(self._router_addresses)
        for address in self._last_positions:
            for name in self.exporting_interfaces(address):
                is_ours = name not in self._reading.others.get(address, ())
                is_movable = is_ours or (address, name) in self._reading.adopted
                # BOUND_ADDRESS is the reason for reserving an address that the keyword `vip_bind_dev` moves.
                is_moved_by_vip_bind_dev = reserved.get(address) == BOUND_ADDRESS
                can_be_withdrawn = is_movable or is_moved_by_vip_bind_dev
                # A withheld address that is still on this interface shows that its withdrawal has failed.
                if not can_be_withdrawn or self.is_withheld(address):
                    yield self._immovable_problem(address, name, reserved)

    def _immovable_problem(
        self, address: Address, interface: str, reserved: Mapping[Address, str]
    ) -> Problem:
        if self.is_withheld(address):
            what = "should be withdrawn, but the routing daemon can still export it"
            severity = Severity.CRITICAL
        else:
            what = "cannot be withdrawn, so health and drains do not move it"
            severity = Severity.WARNING
        if address in reserved:
            remedy = "use separate addresses for the two jobs"
        else:
            remedy = "delete it there, or give it the prefix length of a host"
        where = f"VIP {address} on {interface}"
        return Problem("address_misplaced", what, where, reserved.get(address, ""), remedy, severity)

    def _note_refusals(self, outcome: Outcome) -> None:
        """Log the changes that the kernel has refused, and ask for another update."""
        self.error = next(iter(outcome.refused), "")
        self._unsaved = outcome.unsaved
        if outcome.unsaved:
            self.needs_update = True
            self._reporter.warn_once("state_not_saved", f"{outcome.errors[-1]}; retrying")
        for text in outcome.refused:
            self.needs_update = True
            self._reporter.warn_once("address_update_failed", f"Address update failed: {text}; retrying")

"""Put the daemon's addresses on the right interfaces, and move them from one interface to another.

Each address has a *position*, which is its role, and each position has an interface. The position of a
virtual address is a member of `Position`. A local address of FULLNAT is on the interface that the
configuration names.

- A move adds the address to the new interface before it removes it from the old one. A routing daemon that
  saw the removal first would withdraw the route for a moment. The option `gap` reverses the order.
- Every call of `place` repairs what other programs have changed.
- On a link with neighbours, our addresses are announced by gratuitous ARP or a neighbour advertisement: when
  they are new, when the link comes up, and when it gets another MAC address.
- An interface can be kept down. The kernel still delivers the packets to its addresses, and programs can bind
  them. But they have no connected routes, so no routing daemon exports them.

For example, `place({vip: Position.DRAIN})` for an address that was in the position ANNOUNCE reads the host's
addresses, adds `vip` to the interface of DRAIN, and removes it from that of ANNOUNCE. Each addition is first
*claimed* in `Ownership`, a file from which the daemon knows its own addresses after a crash.

An address on an interface is of one of these kinds. Only a /32 or /128 can be of the first three.

| kind | put there by | `place` |
|---|---|---|
| added | the daemon | moves and removes it: it is *ours* |
| adopted | another program, and the caller lists it in `adoptable` | treats it as *ours* too |
| foreign | another program, on the interface of a position | reports it if it is wanted there |
| any other | another program | ignores it |
"""

from __future__ import annotations

import enum
import errno
import os
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Generic, NamedTuple, TypeVar

from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.address_ownership import NamedPlace, Ownership
from keepalive_py.kernel.codecs import rtnetlink as wire
from keepalive_py.kernel.codecs.rtnetlink import AddressChange
from keepalive_py.kernel.links import InterfaceAddress, Link, Rtnetlink
from keepalive_py.kernel.neighbours import announce
from keepalive_py.net import Address

P = TypeVar("P", bound=Hashable)

UNMARKED: Final = wire.Mark(0)


class Position(enum.Enum):
    """The role of a virtual address, which decides the interface that it is on."""

    ANNOUNCE = "announce"  # the routing daemon announces it
    DRAIN = "drain"  # announced with a lower preference
    HOLD = "hold"  # not announced, but still an address of this host


@dataclass(slots=True)
class Outcome:
    """The result of one call of `place`.

    - `moved`: addresses for which an addition or removal was needed.
    - `repaired`: those of them that another program had moved or removed, and that are back.
    - `left`: addresses that another program has moved or removed, and that stay so because repair is off.
    - `foreign`: wanted addresses that another program has already put on the interface, with its name.
    - `refused`: the error messages of steps that failed.
    - `unsaved`: why the record of our addresses could not be written, or "". No step has failed for that.
    """

    moved: list[Address] = field(default_factory=list)
    repaired: list[Address] = field(default_factory=list)
    left: list[Address] = field(default_factory=list)
    foreign: list[tuple[Address, str]] = field(default_factory=list)
    refused: list[str] = field(default_factory=list)
    unsaved: str = ""

    @property
    def errors(self) -> list[str]:
        unsaved = [f"Cannot save the list of our addresses: {self.unsaved}"] if self.unsaved else []
        return [*self.refused, *unsaved]


@dataclass(slots=True)
class Reading:
    """One reading of the host's addresses, each with the names of the interfaces that have it.

    `added` are those of the daemon, and `others` those of other programs. `adopted` are those of `others`
    that the daemon treats as its own.
    """

    added: dict[Address, frozenset[str]] = field(default_factory=dict)
    others: dict[Address, frozenset[str]] = field(default_factory=dict)
    adopted: set[NamedPlace] = field(default_factory=set)

    def interfaces_of(self, address: Address) -> frozenset[str]:
        return self.added.get(address, frozenset()) | self.others.get(address, frozenset())


@dataclass(frozen=True, slots=True)
class Step:
    """The addition or removal of an address on the interface `name`."""

    address: Address
    name: str
    add: bool
    mark: wire.Mark

    def change(self, ifindex: int) -> AddressChange:
        return AddressChange(self.address, ifindex, self.mark if self.add else None)

    def __str__(self) -> str:
        return f"{'add' if self.add else 'remove'} {self.address} {'to' if self.add else 'from'} {self.name}"


class _Addresses(NamedTuple):
    """The addresses that matter for a move, each with the names of the interfaces that have it."""

    ours: dict[Address, frozenset[str]]  # added or adopted
    foreign: dict[Address, frozenset[str]]  # of other programs, on our interfaces
    ifindexes: dict[str, int]


class AddressPlacement(Generic[P]):
    """Moves addresses between interfaces.

    - `interfaces`: the name of the interface for each position.
    - `mark`: the tag (IFA_PROTO) with which the kernel stores our addresses.
    - `kept_down`: the interfaces that must be down. All others must be up.
    - `tells_neighbours`: whether to send gratuitous ARP and neighbour advertisements, which need CAP_NET_RAW.
    - `adoptable`: pairs of address and interface that are treated as ours, whoever added them. The caller
      assigns this attribute.

    Call `prepare` first, and then `place` whenever the wanted or the actual addresses may have changed.

    All methods block (see `Rtnetlink.run`)."""

    def __init__(
        self,
        kernel: Rtnetlink,
        ownership: Ownership,
        interfaces: Mapping[P, str],
        *,
        mark: wire.Mark = wire.VIRTUAL,
        gap: bool = False,
        kept_down: Collection[str] = (),
        tells_neighbours: bool = True,
    ) -> None:
        self.kernel = kernel
        self.ownership = ownership
        self.interfaces = dict(interfaces)
        self.mark = mark
        self.gap = gap
        self.kept_down = kept_down
        self.tells_neighbours = tells_neighbours
        self.adoptable: Collection[NamedPlace] = ()
        self.reading = Reading()  # replaced by each `_read`, and so by `found`, `place` and `give_back`
        self.last: dict[Address, P] = {}  # `wanted` of the previous call of `place`
        self._must_deprecate = mark.deprecated  # the addresses of an earlier process
        self._links: Mapping[str, Link] = {}  # at the most recent reading
        # The addresses that the neighbours know. The key includes the link's state and MAC address, so after
        # a change of those all its addresses are announced again.
        self._known_to_neighbours: dict[Link, set[Address]] = {}

    def prepare(self) -> None:
        """Create the interfaces. Raises FeatureMissing, KernelError."""
        for name in self.interfaces.values():
            if name in self.kept_down:
                self._keep_down(name)
            else:
                self.kernel.ensure_dummy(name)

    def _keep_down(self, name: str) -> None:
        link = self.kernel.links().get(name) or self.kernel.ensure_dummy(name)
        if not link.up:
            return
        ours, _, ifindexes = self._read()
        self.kernel.set_down(name)
        # Setting the link down has dropped its IPv6 addresses, or with keep_addr_on_down their local routes.
        # Removing and adding each address restores both.
        steps = []
        for address, names in ours.items():
            if address.version == 6 and name in names:
                steps += [
                    Step(address, name, add=False, mark=self.mark),
                    Step(address, name, add=True, mark=self.mark),
                ]
        self._send(steps, ifindexes, Outcome())  # `place` repeats and reports an addition that has failed

    def restore_interfaces(self) -> list[str]:
        """Restore the interfaces that were deleted, set down or set up, and return their names. Raises
        FeatureMissing, KernelError."""
        links = self.kernel.links()
        wrong = []
        for name in self.interfaces.values():
            should_be_up = name not in self.kept_down
            if name not in links or links[name].up != should_be_up:
                wrong.append(name)
        if wrong:
            self.prepare()
        return wrong

    def found(self) -> dict[Address, P | None]:
        """Return the present position of each of our addresses.

        For an address on several interfaces, the first position in `interfaces` counts. The position is None
        if the address is on none of them.
        """
        ours = self._read().ours
        return {address: self._position(names) for address, names in ours.items()}

    def find_unrecorded_moves(self) -> None:
        """Follow the addresses that an earlier process has moved while it could not write its record.

        Such an address is on one of our interfaces, and on none that the record names. Call this after
        `Ownership.load`. A kernel that tags our addresses needs no guess.
        """
        if self.kernel.marks:
            return
        recorded = dict(self.ownership.places)
        for address, origin in self.ownership.adopted:
            _add_interface(recorded, address, origin)
        foreign = self._read().foreign
        for address, names in recorded.items():
            if address in foreign and names.isdisjoint(self.reading.interfaces_of(address)):
                self.ownership.places[address] = foreign[address]

    def place(self, wanted: Mapping[Address, P], *, repair: bool = True) -> Outcome:
        """Put each address in its position, and remove those of ours that are not in `wanted`.

        Without `repair`, addresses that another program moved stay where they are until their position
        changes. Raises KernelError, OSError.
        """
        present = self._read()
        ours, _, ifindexes = present
        if self._must_deprecate:
            self._deprecate(wanted, ifindexes)
        outcome = Outcome()
        adopted = self.ownership.adopted | self.reading.adopted
        steps = self._plan(wanted, present, outcome, repair=repair)
        outcome.refused += [
            f"{step}: there is no such interface" for step in steps if step.name not in ifindexes
        ]
        steps = [step for step in steps if step.name in ifindexes]
        if steps:
            self._run(steps, ifindexes, outcome)
            ours = self._read().ours  # also renews `reading`, which is saved below
        # The record keeps the interface that an adopted address came from, for `give_back`.
        still_adopted = [(address, name) for address, name in adopted if address in wanted or address in ours]
        self._save_ownership(lambda: self.ownership.replace_all(self.reading.added, still_adopted), outcome)
        self.last = dict(wanted)
        if self.tells_neighbours:
            self._tell_neighbours(ours, outcome)
        return outcome

    def _deprecate(self, wanted: Collection[Address], ifindexes: Mapping[str, int]) -> None:
        """Keep our present IPv6 addresses from being chosen as a source, without removing them."""
        changes = [
            AddressChange(address, ifindexes[name], self.mark, replaces=True)
            for address, names in self.reading.added.items()
            if address.version == 6 and address in wanted
            for name in names
        ]
        self._must_deprecate = bool(changes and self.kernel.change_addresses(changes))

    def _plan(
        self, wanted: Mapping[Address, P], present: _Addresses, outcome: Outcome, *, repair: bool
    ) -> list[Step]:
        """Return the additions and removals that are needed, and sort the addresses into `outcome`."""
        ours, foreign, _ = present
        steps: list[Step] = []
        for address in [*wanted, *(address for address in ours if address not in wanted)]:
            position = wanted.get(address)
            # The interface on which our address belongs. None removes it from all interfaces.
            name = None if position is None else self.interfaces.get(position)
            current = ours.get(address, frozenset())
            if name is not None and name in foreign.get(address, ()):
                outcome.foreign.append((address, name))
                name = None  # add nothing, but still remove our copies from the other interfaces
            is_in_place = current == (frozenset() if name is None else frozenset((name,)))
            if is_in_place:
                continue
            # If the wanted position is the same as last time, another program has caused the difference.
            is_foreign_change = position is not None and self.last.get(address) == position
            if is_foreign_change and not repair:
                outcome.left.append(address)
            else:
                steps += _steps_to_move(address, current, name, self.mark)
                outcome.moved.append(address)
                if is_foreign_change:
                    outcome.repaired.append(address)
        return steps

    def give_back(self, addresses: Collection[Address]) -> None:
        """Return adopted addresses to the interfaces that they came from, as the host's own. Raises
        KeepaliveError, OSError."""
        ifindexes = self._read().ifindexes  # also renews `reading`
        origins = {(address, name) for address, name in self.ownership.adopted if address in addresses}
        steps = []
        for address, origin in origins:
            added_on = self.reading.added.get(address, ())
            steps += _steps_to_move(address, added_on, name=None, mark=self.mark)
            if origin in ifindexes:
                steps.append(Step(address, origin, add=True, mark=UNMARKED))
        outcome = Outcome()
        self._send(steps, ifindexes, outcome)
        if outcome.refused:
            raise KeepaliveError("; ".join(outcome.refused))
        added = {address: names for address, names in self.reading.added.items() if address not in addresses}
        self._save_ownership(
            lambda: self.ownership.replace_all(added, self.ownership.adopted - origins), outcome
        )

    def _tell_neighbours(self, ours: Mapping[Address, frozenset[str]], outcome: Outcome) -> None:
        """Tell the neighbours about the addresses that are new on a link or have just been moved."""
        before = self._known_to_neighbours
        self._known_to_neighbours = {}
        for link in filter(None, map(self._links.get, self.interfaces.values())):
            if link.mac and link.up and link.carrier:
                present = {address for address, names in ours.items() if link.name in names}
                still_known = before.get(link, set()).difference(outcome.moved)
                try:
                    announce(link, present - still_known)
                    self._known_to_neighbours[link] = present
                except OSError as error:
                    outcome.refused.append(
                        f"announce the addresses on {link.name}: {error.strerror or error}"
                    )

    def _run(self, steps: Sequence[Step], ifindexes: Mapping[str, int], outcome: Outcome) -> None:
        """Claim the additions, and execute the steps.

        `steps` lists the removals of an address before its addition. Only `gap` keeps that order.
        """
        claimed = [(step.address, step.name) for step in steps if step.add]
        self._save_ownership(lambda: self.ownership.claim(claimed), outcome)
        if self.gap:
            self._send(steps, ifindexes, outcome)
        else:
            removals = [step for step in steps if not step.add]
            moving = {step.address for step in removals}
            self._send([step for step in steps if step.add], ifindexes, outcome, moving)
            self._send(removals, ifindexes, outcome)

    def _send(
        self,
        steps: Sequence[Step],
        ifindexes: Mapping[str, int],
        outcome: Outcome,
        moving: Collection[Address] = (),
    ) -> None:
        """Execute the steps, and record their failures in `outcome`.

        For the addresses in `moving`, wait until the kernel has sent its netlink notification of the
        addition. Otherwise a routing daemon could learn of the following removal first.
        """
        awaited = [
            (step.address, ifindexes[step.name])
            for step in steps
            if step.address in moving and step.address.version == 6  # for IPv4 the kernel notifies at once
        ]
        changes = [step.change(ifindexes[step.name]) for step in steps]
        failed = self.kernel.change_addresses(changes, announced=awaited)
        for step_index, error_number in failed.items():
            step = steps[step_index]
            is_already_done = error_number == (errno.EEXIST if step.add else errno.EADDRNOTAVAIL)
            if not is_already_done:
                outcome.refused.append(f"{step}: {os.strerror(error_number)}")
                if step.address in outcome.repaired:
                    outcome.repaired.remove(step.address)

    def _save_ownership(self, write: Callable[[], None], outcome: Outcome) -> None:
        """Call `write` to update the ownership record. An error is only reported: traffic comes first.

        The price is paid only after a crash, and by a kernel that does not tag our addresses: one that was
        never recorded then counts as the host's own.
        """
        try:
            write()
        except OSError as error:
            outcome.unsaved = str(error)
        else:
            outcome.unsaved = ""

    def _position(self, names: Iterable[str]) -> P | None:
        for position, name in self.interfaces.items():
            if name in names:
                return position
        return None

    def _read(self) -> _Addresses:
        """Read the host's addresses and sort them by kind. Also update `reading` and `_links`."""
        self._links = self.kernel.links()
        ifindexes = {name: link.ifindex for name, link in self._links.items()}
        names = {number: name for name, number in ifindexes.items()}
        managed = frozenset(self.interfaces.values())
        ours: dict[Address, frozenset[str]] = {}
        foreign: dict[Address, frozenset[str]] = {}
        reading = Reading()
        for entry in self.kernel.addresses():
            address = entry.address
            name = names.get(entry.ifindex, "")
            has_full_prefix = entry.length == address.max_prefixlen
            if has_full_prefix and self._is_added_by_daemon(entry, name, managed):
                _add_interface(reading.added, address, name)
                _add_interface(ours, address, name)
                continue
            _add_interface(reading.others, address, name)
            if has_full_prefix and (address, name) in self.adoptable:
                reading.adopted.add((address, name))
                _add_interface(ours, address, name)
            elif has_full_prefix and name in managed:
                _add_interface(foreign, address, name)
        self.reading = reading
        return _Addresses(ours, foreign, ifindexes)

    def _is_added_by_daemon(self, entry: InterfaceAddress, name: str, managed: frozenset[str]) -> bool:
        recorded = self.ownership.owns(entry.address, name)
        if self.kernel.marks:  # this kernel stores the tag of an address
            return entry.proto == self.mark.proto and (recorded or name in managed)
        return recorded


def _add_interface(interfaces: dict[Address, frozenset[str]], address: Address, name: str) -> None:
    interfaces[address] = interfaces.get(address, frozenset()) | {name}


def _steps_to_move(address: Address, current: Iterable[str], name: str | None, mark: wire.Mark) -> list[Step]:
    """Return the steps that leave the address only on the interface `name`, or with None on no interface."""
    steps = [Step(address, old, add=False, mark=mark) for old in sorted(current) if old != name]
    if name is not None and name not in current:
        steps.append(Step(address, name, add=True, mark=mark))
    return steps

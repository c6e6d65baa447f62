"""Apply steps to a table. Pure.

Steps have the same effect as in every dataplane (see `dataplane.interface`): adding an entry that exists
changes it, editing a missing one adds it, deleting a missing one does nothing. Only a step inside a
missing service is an error.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any, Final

from keepalive_py.net import Address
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
from keepalive_py.plan.table import ServiceEntry, ServiceKey, Table


def apply(steps: Iterable[Step], table: Table) -> Table:
    """Return a new table; unchanged entries are shared with `table`. Raise KeyError for a step inside a
    missing service."""
    draft = _Draft(table)
    for step in steps:
        APPLY[type(step)](draft, step)
    return draft.finish()


class _Draft:
    """A copy-on-write table: each entry is copied before its first change."""

    __slots__ = ("copied", "local", "table")

    def __init__(self, table: Table) -> None:
        self.table: Table = dict(table)
        self.copied: set[ServiceKey] = set()
        # Changed local addresses are collected here, because a `ServiceEntry` would sort them at each step.
        self.local: dict[ServiceKey, set[Address]] = {}

    def finish(self) -> Table:
        for key, addresses in self.local.items():
            self.table[key] = replace(self.table[key], local_addresses=tuple(addresses))
        return self.table

    def local_addresses(self, key: ServiceKey) -> set[Address]:
        if key not in self.local:
            self.local[key] = set(self.entry(key).local_addresses)
        return self.local[key]

    def entry(self, key: ServiceKey) -> ServiceEntry:
        entry = self.table[key]
        if key not in self.copied:
            self.copied.add(key)
            entry = replace(entry, destinations=dict(entry.destinations))
            self.table[key] = entry
        return entry

    def put_service(self, step: AddService | EditService) -> None:
        service = step.service
        if service.key in self.table:
            self.table[service.key] = replace(self.entry(service.key), service=service)
        else:
            self.copied.add(service.key)
            self.table[service.key] = ServiceEntry(service)

    def delete_service(self, step: DeleteService) -> None:
        self.table.pop(step.key, None)
        self.copied.discard(step.key)
        self.local.pop(step.key, None)

    def put_destination(self, step: AddDestination | EditDestination) -> None:
        self.entry(step.key).destinations[step.destination.endpoint] = step.destination

    def delete_destination(self, step: DeleteDestination) -> None:
        self.entry(step.key).destinations.pop(step.endpoint, None)

    def add_local_address(self, step: AddLocalAddress) -> None:
        addresses = self.local_addresses(step.key)
        if step.interface and step.address not in addresses:  # an existing address keeps its interface
            entry = self.table[step.key]
            self.table[step.key] = replace(
                entry, interfaces={**entry.interfaces, step.address: step.interface}
            )
        addresses.add(step.address)

    def delete_local_address(self, step: DeleteLocalAddress) -> None:
        self.local_addresses(step.key).discard(step.address)

    def set_fwmark_ranges(self, step: SetFwmarkRanges) -> None:
        self.table[step.key] = replace(self.entry(step.key), fwmark_ranges=step.ranges)


APPLY: Final[Mapping[type[Step], Callable[[_Draft, Any], None]]] = {
    AddService: _Draft.put_service,
    EditService: _Draft.put_service,
    DeleteService: _Draft.delete_service,
    AddDestination: _Draft.put_destination,
    EditDestination: _Draft.put_destination,
    DeleteDestination: _Draft.delete_destination,
    AddLocalAddress: _Draft.add_local_address,
    DeleteLocalAddress: _Draft.delete_local_address,
    SetFwmarkRanges: _Draft.set_fwmark_ranges,
}

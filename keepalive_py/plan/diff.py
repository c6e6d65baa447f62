"""Compute the steps from the present table to the desired one, in a safe order. Pure.

The steps for each service have this order:

1. The service itself, and its new local addresses.
2. New destinations, then changed ones with a weight above 0, then changed ones with weight 0.
3. Deletions of destinations, then of local addresses.
4. The address ranges that get the service's firewall mark.

An edit that returns a service to a hash without fallback comes after its destinations, because such a hash
refuses the clients of a server that still has weight 0.

Removed services come at the end; the kernel deletes their destinations with them.

Servers are enabled before others are taken out. So a pool that has a usable server (weight > 0) in both
tables has one after every step.
"""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from dataclasses import replace

from keepalive_py.net import Address, Endpoint
from keepalive_py.plan.hashing import refuses_for_weight_zero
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
from keepalive_py.plan.table import Destination, FwmarkRange, ServiceEntry, ServiceKey, Table


def diff(want: Table, have: Table, *, owned: AbstractSet[ServiceKey] | None = None) -> list[Step]:
    """Return the steps from `have` to `want`. Services that are only in `have` are deleted if they are in
    `owned` (None: all of them)."""
    steps: list[Step] = []
    for key, entry in want.items():
        present = have.get(key)
        if present is None:
            steps += _new_service_steps(entry)
        elif present is not entry:
            steps += _changed_service_steps(present, entry)
    steps += [DeleteService(key) for key in have if key not in want and (owned is None or key in owned)]
    return steps


def _new_service_steps(entry: ServiceEntry) -> list[Step]:
    key = entry.service.key
    return [
        AddService(entry.service),
        *_local_address_steps(AddLocalAddress, entry, ()),
        *(step for destination in entry.destinations.values() for step in add_steps(key, destination)),
        *_fwmark_steps(entry, ()),
    ]


def _changed_service_steps(have: ServiceEntry, want: ServiceEntry) -> list[Step]:
    key = want.service.key
    steps: list[Step] = []
    edits: list[Step] = [] if have.service == want.service else [EditService(want.service)]
    edits_last = bool(edits) and refuses_for_weight_zero(want.service, have)
    if not edits_last:
        steps += edits
    steps += _local_address_steps(AddLocalAddress, want, have.local_addresses)
    # Dicts remember the hashes of their keys, so comparing them first is faster than looking up each server.
    if have.destinations is not want.destinations and have.destinations != want.destinations:
        steps += _destination_steps(key, have.destinations, want.destinations)
    if edits_last:
        steps += edits
    steps += _local_address_steps(DeleteLocalAddress, have, want.local_addresses)
    steps += _fwmark_steps(want, have.fwmark_ranges)
    return steps


def _fwmark_steps(entry: ServiceEntry, before: tuple[FwmarkRange, ...]) -> list[Step]:
    return [] if entry.fwmark_ranges == before else [SetFwmarkRanges(entry.service.key, entry.fwmark_ranges)]


def _local_address_steps(
    step: type[AddLocalAddress | DeleteLocalAddress], entry: ServiceEntry, others: tuple[Address, ...]
) -> list[Step]:
    """Return a step for each local address of `entry` that is not in `others`."""
    if entry.local_addresses == others:
        return []
    excluded = frozenset(others)
    interfaces = entry.interfaces
    return [  # `interfaces` and `excluded` are usually empty; testing that saves the slow hash of an address
        step(entry.service.key, address, interfaces.get(address, "") if interfaces else "")
        for address in entry.local_addresses
        if not excluded or address not in excluded
    ]


def add_steps(key: ServiceKey, destination: Destination) -> list[Step]:
    """Return the steps that add a server.

    The scheduler `mh` gives no hash slots to a server that is added with weight 0, but a server keeps its
    slots when its weight becomes 0. All nodes need the same slots to send a client to the same server. So
    such a server is added with its `hash_weight`, and then set to 0."""
    if destination.weight or not destination.hash_weight:
        return [AddDestination(key, destination)]
    weighted = replace(destination, weight=destination.hash_weight)
    return [AddDestination(key, weighted), EditDestination(key, destination)]


def _destination_steps(
    key: ServiceKey, have: dict[Endpoint, Destination], want: dict[Endpoint, Destination]
) -> list[Step]:
    adds: list[Step] = []
    usable: list[Step] = []
    drained: list[Step] = []
    for endpoint, destination in want.items():
        present = have.get(endpoint)
        if present is None:
            adds += add_steps(key, destination)
        elif present is not destination and not _is_same(present, destination):
            edits = usable if destination.weight else drained
            edits.append(EditDestination(key, destination))
    deletes = [DeleteDestination(key, endpoint) for endpoint in have if endpoint not in want]
    rescales = _rescale_steps(key, have, want) if len(usable) > 1 else []
    return [*adds, *usable, *rescales, *drained, *deletes]


def _rescale_steps(
    key: ServiceKey, have: dict[Endpoint, Destination], want: dict[Endpoint, Destination]
) -> list[Step]:
    """Return the steps that renew the hash weight of `mh`'s idle servers, if all others get a new weight.

    The kernel goes on hashing with such a server's last weight, which would be out of proportion.
    """
    kept = [(have[endpoint], server) for endpoint, server in want.items() if endpoint in have]
    changes = [old.weight != new.weight for old, new in kept if old.weight and new.weight]
    if len(changes) < 2 or not all(changes):
        return []
    steps: list[Step] = []
    for old, new in kept:
        if new.hash_weight and not new.weight:
            steps.append(EditDestination(key, replace(new, weight=new.hash_weight)))
            if _is_same(old, new):  # otherwise its edit follows anyway
                steps.append(EditDestination(key, new))
    return steps


def _is_same(one: Destination, other: Destination) -> bool:
    """Compare all settings of two destinations.

    A `local` destination has an address of this node. The kernel does not report its forwarding method, so
    the method is ignored.
    """
    if one == other:
        return True
    return (one.local or other.local) and replace(one, forwarding=other.forwarding) == other

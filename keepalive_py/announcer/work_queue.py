"""Choose the virtual addresses that `vip_states` evaluates, so that the cost follows the changes. Pure."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Mapping
from typing import Final

from keepalive_py.announcer.vips import Vip
from keepalive_py.net import Address

ROUTINE_COUNT: Final = 8  # further addresses that each evaluation looks at in turn, as a safety net


class WorkQueue:
    """The work queue of addresses to evaluate.

    An address is `pending`, and evaluated each time, while its state can change by time alone or by something
    that sends no event. Any other address is evaluated only when one of its services changes, or an input
    that all addresses share.
    """

    def __init__(self, vips: Mapping[Address, Vip]) -> None:
        self.pending = set(vips)
        self._positions = {address: position for position, address in enumerate(vips)}
        self._by_service: dict[int, list[Address]] = {}
        for address, vip in vips.items():
            for target in vip.targets:
                self._by_service.setdefault(target.index, []).append(address)
        self._in_turn = itertools.cycle(self._positions)
        self._shared_inputs: object = None

    def choose(self, changed: Collection[int] | None, shared_inputs: object) -> list[Address]:
        """Return the addresses in the order of the file. `changed` has indexes of services; None is all."""
        if changed is None or shared_inputs != self._shared_inputs:
            self._shared_inputs = shared_inputs
            return list(self._positions)
        chosen = self.pending.union(itertools.islice(self._in_turn, ROUTINE_COUNT))
        for index in changed:
            chosen.update(self._by_service.get(index, ()))
        return sorted(chosen, key=self._positions.__getitem__)

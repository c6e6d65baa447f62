"""Choose the virtual addresses that `vip_states` evaluates, so that unchanged ones cost nothing. Pure."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Mapping
from typing import Final

from keepalive_py.announcer.vips import Vip
from keepalive_py.net import Address

# Each evaluation also takes so many addresses in round-robin order, in case a change was missed.
ROUTINE_COUNT: Final = 8


class WorkQueue:
    """The work queue of addresses to evaluate.

    An address is `pending`, and evaluated each time, while its state can change by time alone or by something
    that sends no event. The caller maintains that set. Any other address is evaluated only when one of its
    services changes, or when an input changes that all addresses share.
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
        """Return the addresses to evaluate now, in the order of the configuration.

        `changed` has the indexes of the virtual servers that have changed; None means all. `shared_inputs` is
        any comparable value: if it differs from that of the last call, all addresses are returned.
        """
        if changed is None or shared_inputs != self._shared_inputs:
            self._shared_inputs = shared_inputs
            return list(self._positions)
        chosen = self.pending.union(itertools.islice(self._in_turn, ROUTINE_COUNT))
        for index in changed:
            chosen.update(self._by_service.get(index, ()))
        return sorted(chosen, key=self._positions.__getitem__)

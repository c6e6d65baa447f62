"""The factor by which the table's weights exceed the configured ones. Pure.

A slow start or an agent cannot reduce a weight of 1, because the table has whole numbers. The limits of the
factor follow from the kernel's schedulers:

- `wrr` serves only the heaviest server until it has counted down to the next weight, so large weights give
  one server many clients in a row.
- `wlc` of the FULLNAT kernels and of DPVS multiplies connections, 256 and the weight in 32 bits. At weight
  100 that overflows from 167,000 connections of one server.
- `mh` and `sh` deal out their slots by the weights, so any change moves the clients of other servers. Their
  weights are never multiplied.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

SCALED_SCHEDULERS: Final = ("wrr", "wlc")
FINE_ENOUGH: Final = 10  # from this weight on, each step of a slow start has an effect
MAX_FACTOR: Final = 10
MAX_MULTIPLIED: Final = 100


def weight_factor(weights: Collection[int], largest: int) -> int:
    """Return the factor for these configured weights, which must not take `largest` beyond the limit."""
    if not any(0 < weight < FINE_ENOUGH for weight in weights):
        return 1
    return max(1, min(MAX_FACTOR, MAX_MULTIPLIED // largest))

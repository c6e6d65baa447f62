"""Withdraw what a daemon that no longer runs has left announced."""

from __future__ import annotations

import contextlib

from keepalive_py.config.blocks.session_replication import LOCAL_INTERFACE
from keepalive_py.kernel.address_ownership import Ownership
from keepalive_py.kernel.address_placement import AddressPlacement, Outcome, Position
from keepalive_py.kernel.links import Rtnetlink

__all__ = ["withdraw_left"]


def withdraw_left(state_directory: str) -> tuple[Outcome, bool]:
    """Remove the addresses that the announcer has recorded as its own, and withdraw the local routes.

    Returns what became of the addresses, and whether there were local routes. Blocks. Raises KeepaliveError,
    OSError.
    """
    ownership = Ownership(state_directory)
    ownership.load()
    with contextlib.closing(Rtnetlink()) as kernel:
        # Placing the empty set removes every owned address, including those that were adopted from the host.
        placement = AddressPlacement[Position](kernel, ownership, {})
        placement.adoptable = ownership.adopted
        outcome = placement.place({})
        return outcome, kernel.set_down(LOCAL_INTERFACE)

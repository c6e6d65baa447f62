"""Pass the list of master instances to the next daemon, so that their addresses can stay on the host.

Our own daemon saves the list in its state directory at a stop. An upgrade in place needs the file only if the
old VRRP process does not keep running (see `system.succession`).

When we take over from keepalived, `keepalive-ctl takeover` "offers" each master by listening on an abstract
Unix socket (unix(7)). That needs no common directory, and the offer ends with the command.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Collection, Iterable
from hashlib import sha256
from typing import Final

from keepalive_py.system.listeners import find_listener
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, typed

__all__ = ["find_offered_masters", "load_masters", "offer_master", "save_masters"]

FILE: Final = Format("vrrp-masters.json", 2)
MAX_HANDOVER_TIME: Final = 60.0  # s between two programs: a large configuration or a busy host takes long


def save_masters(state: StateDirectory, masters: Collection[str]) -> None:
    """Save the names of the masters with the present time. This blocks."""
    state.save(FILE, {"at": time.monotonic(), "masters": sorted(masters)})


def load_masters(state: StateDirectory) -> set[str]:
    """Return the masters that the previous daemon has saved, and delete the file. This blocks.

    The result is empty if the file is older than MAX_HANDOVER_TIME.
    """
    masters = state.load(FILE, _parse)
    state.remove(FILE.name)
    return masters or set()


def _parse(saved: Json) -> set[str]:
    if not saved or not 0 <= time.monotonic() - typed(saved["at"], float) < MAX_HANDOVER_TIME:
        return set()
    return {typed(name, str) for name in typed(saved["masters"], list)}


def offer_master(instance: str) -> socket.socket:
    """Tell a daemon that starts that this instance is master, until the socket is closed. Raises OSError."""
    offer = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    offer.bind(_socket_name(instance))
    offer.listen()
    return offer


def find_offered_masters(instances: Iterable[str]) -> tuple[str, ...]:
    """Return the instances that this daemon takes over from keepalived. Blocks."""
    try:
        return tuple(name for name in instances if find_listener(_socket_name(name)) is not None)
    except OSError:  # out of file descriptors, which can happen at a reload that adds the first instance
        return ()


def _socket_name(instance: str) -> str:
    return f"\0keepalive_py/takeover/{sha256(os.fsencode(instance)).hexdigest()}"  # at most 108 bytes

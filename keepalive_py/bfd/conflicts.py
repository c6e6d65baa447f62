"""Find the sessions whose socket would take the BFD packets of the routing daemon.

The routing daemon listens on the wildcard address. If a session of ours binds one address, it gets all BFD
packets to that address. If it binds the wildcard address, the routing daemon cannot listen at all.
"""

from __future__ import annotations

import socket
from collections.abc import Collection
from typing import Final

from keepalive_py.config.blocks.bfd_instance import BfdInstance
from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer, BgpPeer
from keepalive_py.config.model import Config
from keepalive_py.net import Address, parse_address
from keepalive_py.wire.bfd import PORT_SINGLE_HOP

__all__ = ["conflicts"]

WITHOUT_BFD: Final = frozenset({"gobgp", "exabgp"})


def conflicts(config: Config, names: Collection[str]) -> dict[str, str]:
    """Return those of the named instances that must not run, with the reason."""
    peers = _peers_with_bfd(config)
    reasons = {}
    for name, instance in config.bfd_instances.items():
        if name not in names:
            continue
        for peer in peers:
            if _shares_socket(instance, peer):
                reasons[name] = (
                    f"it would take the BFD packets that peer {peer.name} sends to the routing daemon"
                )
    return reasons


def _peers_with_bfd(config: Config) -> list[BgpPeer]:
    """Return the BGP peers with which the routing daemon runs BFD."""
    peers = []
    for block in config.extensions.get("bgp_announcer", ()):
        if not isinstance(block, BgpAnnouncer):
            continue
        if block.routing_daemon is None or block.routing_daemon.kind not in WITHOUT_BFD:
            peers += [peer for peer in block.peers if peer.bfd]
    return peers


def _shares_socket(instance: BfdInstance, peer: BgpPeer) -> bool:
    if instance.multihop or instance.neighbor.version != peer.address.version:
        return False
    return instance.source is None or instance.source == (peer.local or _source_for(peer.address))


def _source_for(address: Address) -> Address | None:
    """Return the source address that the kernel chooses. Nothing is sent."""
    try:
        with socket.socket(
            socket.AF_INET if address.version == 4 else socket.AF_INET6, socket.SOCK_DGRAM
        ) as sock:
            sock.connect((str(address), PORT_SINGLE_HOP))
            return parse_address(sock.getsockname()[0])
    except (OSError, ValueError):
        return None

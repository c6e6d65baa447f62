"""Tells the observer whether the answers to a local address of FULLNAT should reach this node."""

from __future__ import annotations

from keepalive_py.announcer.component import Announcer
from keepalive_py.config.model import VirtualServer
from keepalive_py.net import Address
from keepalive_py.node.addresses import AddressState
from keepalive_py.vrrp.component import VrrpComponent


def gets_answers(vs: VirtualServer, local: Address, announcer: Announcer, vrrp: VrrpComponent) -> bool:
    """Return False while the local routes are withdrawn, or the node is a VRRP backup for the service."""
    if announcer.task is not None:
        announcement = announcer.task.vips.announcement
        if announcement.local.ranges and not announcement.has_local_routes:
            return False
    is_master = {held.address: held.state is AddressState.SERVING for held in vrrp.addresses()}
    if vs.endpoint is not None:
        serves = is_master.get(vs.endpoint.address, True)
    else:  # a group or a firewall mark can have the addresses of any instance
        serves = not is_master or any(is_master.values())
    return serves and is_master.get(local, True)

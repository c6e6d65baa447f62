"""Names of virtual and real servers. Pure.

A *name* is keepalived's, as in logs, FIFO lines, mails and events. Overrides and the cluster store it too.
The name `FWM 3` stands for the services of both families. A *label* tells these two apart, in metrics, lists
and problems, and otherwise equals the name.
"""

from __future__ import annotations

from typing import Final

from keepalive_py.config.model import VirtualServer
from keepalive_py.net import Endpoint, Family, Protocol

PROTOCOL_NAMES: Final = {protocol: protocol.name.lower() for protocol in Protocol}


def vs_name(vs: VirtualServer) -> str:
    """Return `[ADDRESS]:tcp:PORT`, `FWM MARK` or `[GROUP]:INDEX`."""
    if vs.group is not None:
        return f"[{vs.group}]:{vs.group_index}"
    if vs.endpoint is not None:
        return endpoint_name(vs.endpoint, PROTOCOL_NAMES[vs.protocol])
    return f"FWM {vs.fwmark}"


def vs_label(vs: VirtualServer) -> str:
    """Return the name, or `FWM MARK IPv6` if an IPv4 service has the same mark."""
    return f"{vs_name(vs)} IPv6" if vs.shares_mark else vs_name(vs)


def vs_key(vs: VirtualServer) -> str:
    """Return a text that tells the service from all others and, unlike its label, never changes."""
    return f"{vs_name(vs)} IPv6" if vs.fwmark is not None and vs.family is Family.INET6 else vs_name(vs)


def rs_name(vs: VirtualServer, endpoint: Endpoint) -> str:
    """Return `[ADDRESS]:tcp:PORT` of a server of `vs`; with a firewall mark the protocol is `none`."""
    return endpoint_name(endpoint, PROTOCOL_NAMES[vs.protocol] if vs.has_protocol else "none")


def endpoint_name(endpoint: Endpoint, protocol: str) -> str:
    return f"[{endpoint.address}]:{protocol}:{endpoint.port}"

"""Names of virtual and real servers in logs, FIFO lines and mails. Pure."""

from __future__ import annotations

from typing import Final

from keepalive_py.config.model import VirtualServer
from keepalive_py.net import Endpoint, Protocol

PROTOCOL_NAMES: Final = {protocol: protocol.name.lower() for protocol in Protocol}


def vs_name(vs: VirtualServer) -> str:
    """Return `[ADDRESS]:tcp:PORT`, `FWM MARK` or `[GROUP]:INDEX`."""
    if vs.group is not None:
        return f"[{vs.group}]:{vs.group_index}"
    if vs.endpoint is not None:
        return endpoint_name(vs.endpoint, PROTOCOL_NAMES[vs.protocol])
    return f"FWM {vs.fwmark}"


def rs_name(vs: VirtualServer, endpoint: Endpoint) -> str:
    """Return `[ADDRESS]:tcp:PORT` of a server of `vs`; with a firewall mark the protocol is `none`."""
    return endpoint_name(
        endpoint, "none" if vs.only_marks or vs.fwmark is not None else PROTOCOL_NAMES[vs.protocol]
    )


def endpoint_name(endpoint: Endpoint, protocol: str) -> str:
    return f"[{endpoint.address}]:{protocol}:{endpoint.port}"

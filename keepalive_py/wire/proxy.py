"""The header of the PROXY protocol, as checks send it (proxy-protocol.txt of HAProxy, section 2). Pure."""

from __future__ import annotations

from typing import Final

from keepalive_py.net import Endpoint

__all__ = ["LOCAL_V2", "encode_v1"]

# The signature, version 2 with the command LOCAL, no address family and no addresses: "this is no client".
LOCAL_V2: Final = b"\r\n\r\n\x00\r\nQUIT\n\x20\x00\x00\x00"


def encode_v1(source: Endpoint, target: Endpoint) -> bytes:
    """Encode the line with the ends of the connection itself: not all servers accept `PROXY UNKNOWN`."""
    ends = f"{source.address} {target.address} {source.port} {target.port}"
    return f"PROXY TCP{target.address.version} {ends}\r\n".encode()

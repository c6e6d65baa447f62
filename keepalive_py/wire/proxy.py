"""The header of the PROXY protocol, as checks send it (proxy-protocol.txt of HAProxy, section 2). Pure."""

from __future__ import annotations

from typing import Final

from keepalive_py.net import Endpoint

__all__ = ["LOCAL_V2", "encode_v1"]

# The signature, version 2 with the command LOCAL, no address family and no addresses. LOCAL tells the server
# that the proxy connects on its own behalf, and not for a client.
LOCAL_V2: Final = b"\r\n\r\n\x00\r\nQUIT\n\x20\x00\x00\x00"


def encode_v1(source: Endpoint, target: Endpoint) -> bytes:
    """Encode a version 1 header with the real endpoints of the check's connection.

    `PROXY UNKNOWN` would need no addresses, but not all servers accept it.
    """
    ends = f"{source.address} {target.address} {source.port} {target.port}"
    return f"PROXY TCP{target.address.version} {ends}\r\n".encode()

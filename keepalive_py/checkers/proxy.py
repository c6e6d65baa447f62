"""`proxy_protocol` in checks over TCP: for servers that expect the PROXY header on each connection."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

from keepalive_py.checkers.operations import GetSource, Operation, Send
from keepalive_py.config.schema.declarations import OnMissingValue, keyword
from keepalive_py.config.schema.value_types import Choice
from keepalive_py.net import Endpoint
from keepalive_py.wire.proxy import LOCAL_V2, encode_v1

__all__ = ["proxy_keyword", "send_proxy_header"]


def proxy_keyword() -> Any:
    """Declare the keyword `proxy_protocol` as a dataclass field. Its value is 1, 2, or None for no header."""
    return keyword(
        "proxy_protocol",
        Choice({"v1": 1, "v2": 2}),
        default=None,
        since="ours",
        on_missing=OnMissingValue.ERROR,
        doc="Send a PROXY header first: v1 with the addresses of the check, v2 with the command LOCAL.",
    )


def send_proxy_header(version: int, target: Endpoint) -> Generator[Operation, Any, None]:
    """Send the header on the open connection, within the rest of its timeout."""
    if version == 1:
        source = yield GetSource()
        yield Send(encode_v1(source, target))
    else:
        yield Send(LOCAL_V2)

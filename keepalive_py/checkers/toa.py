"""TOA_CHECK: the real server sees the client address in the TCP option of a FULLNAT balancer.

The check connects like a FULLNAT balancer, with a new client address from a test network in the option of
the first segments. It then requests a page over HTTP that shows the address of the client, and expects the
test address in it. `keepalive-py --role realserver` has such a page at /peer; nginx can serve one with
`return 200 $remote_addr`.

The segments need a raw socket (CAP_NET_RAW); without it the verdict is Unknown and the server keeps its
state. The test address appears in the access log of the server and in its limits per client.
"""

from __future__ import annotations

import dataclasses
import ipaddress
import os
import re
from dataclasses import dataclass
from typing import ClassVar, Final

from keepalive_py.checkers.operations import Checker, Probe, RequestWithTcpOption, source_of
from keepalive_py.config.blocks.check import NetworkCheckConfig
from keepalive_py.config.blocks.toa import LAYOUT_NAMES
from keepalive_py.config.schema.declarations import Draft, keyword
from keepalive_py.config.schema.value_types import Choice, Flag, Integer, IpAddress, Word
from keepalive_py.health.verdict import PASSED, Failed, Passed, Reason, Verdict
from keepalive_py.net import Address, Endpoint, parse_address
from keepalive_py.text import encode_text
from keepalive_py.wire.toa import Layout, Layouts, client_for_tests, encode

MAX_REPLY_BYTES: Final = 16384
ADDRESSES: Final = re.compile(rb"[0-9A-Fa-f:.]{2,45}")


@dataclass(frozen=True, slots=True, kw_only=True)
class ToaCheck(NetworkCheckConfig):
    KIND: ClassVar[str] = "TOA_CHECK"
    SUMMARY: ClassVar[str] = "Test that the server sees the client's address."
    EXAMPLE: ClassVar[str] = "connect_port 6604"
    GUIDE: ClassVar[str] = (
        "[Find real servers that log the wrong client](toa.md#find-real-servers-that-log-the-wrong-client)"
    )
    SPEAKS: ClassVar[str] = "http"  # the kind of server that the test kit provides for it
    SINCE: ClassVar[str] = "ours"  # keepalived does not have it

    layout: str = keyword(
        "layout", Choice({name: name for name in LAYOUT_NAMES}), default="", since="ours",
        doc="Format of the TCP option that carries the client's address. The default is toa4 for an IPv4 "
        "server, and toa6 for an IPv6 server.",
    )  # fmt: skip
    option_kind: int = keyword(
        "option_kind", Integer(1, 255), default=0, since="ours",
        doc="Kind number of the TCP option, if it differs from the usual number of `layout`.",
    )  # fmt: skip
    page: str = keyword(
        "page", Word(), default="/peer", since="ours",
        doc="Path of a page that shows the client's address.",
    )  # fmt: skip
    host: str = keyword(
        "virtualhost", Word(), default="", since="ours",
        doc="Host header; by default the real server's address.",
    )  # fmt: skip
    client: Address | None = keyword(
        "client", IpAddress(), default=None, since="ours",
        doc="Test address that the check sends as the client's address in the TCP option, and expects to "
        "find on `page`. By default each run takes a new address from 198.18.0.0/15 or 2001:db8::/32.",
    )  # fmt: skip
    report_only: bool = keyword(
        "report_only", Flag(), default=False, since="ours",
        doc="Report a server that sees the wrong client, but keep it in service.",
    )  # fmt: skip

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        """Drop a `client` of another IP version than the layout's, once the block has been parsed."""
        layout = draft.values.get("layout", "")
        client = draft.values.get("client")
        version = _layout(layout, draft.values["target"]).version
        if client is not None and client.version != version:
            name = layout or f"toa{version}"
            draft.report("family", f"layout {name} cannot carry {client}: ignored", field="client")
            draft.values["client"] = None

    def sharing_key(self) -> tuple[object, ...]:
        """Return the key by which equal checks of several real servers share one probe."""
        own = (self.layout, self.option_kind, self.page, self.host, self.client, self.report_only)
        return (*NetworkCheckConfig.identity(self), *own)


def _layout(name: str, target: Endpoint) -> Layout:
    return Layouts[(name or f"toa{target.address.version}").upper()].value


def toa_check(config: ToaCheck) -> Probe:
    """Run the check once. The probing engine performs the yielded request, and sends the reply back."""
    layout = _layout(config.layout, config.target)
    if config.option_kind:
        layout = dataclasses.replace(layout, kind=config.option_kind)
    client = client_for_tests(layout.version, int.from_bytes(os.urandom(16), "big"))
    if config.client is not None:
        client = Endpoint(config.client, client.port)
    reply = yield RequestWithTcpOption(
        config.target,
        encode(layout, client),
        _request(config),
        MAX_REPLY_BYTES,
        config.connect_timeout,
        source_of(config),
    )
    return _evaluate(reply, client.address, config)


def _request(config: ToaCheck) -> bytes:
    address = config.target.address
    host = config.host or (f"[{address}]" if address.version == 6 else str(address))
    return encode_text(f"GET {config.page} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n")


def _evaluate(reply: bytes, client: Address, config: ToaCheck) -> Verdict:
    """Pass if the body contains the address `client`.

    The HTTP status is not checked, because an error page does not show that address and so fails anyway.
    """
    head, _blank, body = reply.partition(b"\r\n\r\n")
    if not head.startswith(b"HTTP/"):
        return Failed(Reason.NO_DATA if not reply else Reason.BAD_ANSWER, "no HTTP response")
    seen = _addresses(body)
    if client in seen:
        return PASSED
    detail = f"sent client {client}, the server saw {_listed(seen)}"
    return Passed(f"wrong client: {detail}") if config.report_only else Failed(Reason.BAD_ANSWER, detail)


def _addresses(text: bytes) -> list[Address]:
    """Return the addresses in a text; IPv4-mapped IPv6 addresses as IPv4."""
    addresses: list[Address] = []
    for word in ADDRESSES.findall(text):
        try:
            address = parse_address(word.decode().strip("."))
        except ValueError:
            continue
        mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
        addresses.append(mapped or address)
    return list(dict.fromkeys(addresses))


def _listed(addresses: list[Address]) -> str:
    return ", ".join(map(str, addresses[:3])) or "no address"


CHECKER: Final = Checker("TOA_CHECK", ToaCheck, toa_check, sharing_key=ToaCheck.sharing_key)

"""Convert the various spellings of a service or server to one canonical name. Pure.

The configuration, the log and the table write them differently: `virtual_server 192.0.2.1 80`,
`[192.0.2.1]:tcp:80`, `TCP 192.0.2.1:80`. The last form, that of the table, is the canonical one.
"""

from __future__ import annotations

import contextlib
import re
from typing import Final

from keepalive_py.config.model import VirtualServer
from keepalive_py.health.messages.names import vs_name
from keepalive_py.net import Endpoint, Family, parse_address

PROTOCOL: Final = r"(?i:tcp|udp|sctp|none)"
KEYWORD: Final = re.compile(r"^(virtual_server|real_server|sorry_server|VS|RS) ")
# An address with an optional port. The protocol can stand in three places: `TCP 192.0.2.1:80`,
# `[192.0.2.1]:tcp:80` or `192.0.2.1:80/tcp`.
ENDPOINT: Final = re.compile(
    rf"(?:(?P<protocol_first>{PROTOCOL}) )?"
    r"(?:\[(?P<bracketed>\S+)\]|(?P<address>[\d.]+|\S+(?= |$)))"
    rf"(?::(?P<protocol_between>{PROTOCOL}))?"
    r"(?:[: ](?P<port>\d{1,9}))?"
    rf"(?:[ /](?P<protocol_last>{PROTOCOL}))?"
)
MARK: Final = re.compile(
    r"(?i)(?:fwm|fwmark) (?P<mark>\d{1,10})(?: (?:(?P<ipv4>ipv4|inet)|(?P<ipv6>ipv6|inet6)))?"
)
GROUP: Final = re.compile(r"\[?(?P<group>[^\[\]]+?)\]?:(?P<index>\d+)")


def canonical(name: object) -> str:
    """Return a service or server as the table writes it, without the parts that `name` leaves out."""
    text = _without_keyword(name)
    if match := MARK.fullmatch(text):
        return f"FWM {int(match['mark'])}" + (" IPv6" if match["ipv6"] else "")
    if match := ENDPOINT.fullmatch(text):
        with contextlib.suppress(ValueError):  # not an address, so it may be the name of a group
            address = parse_address(match["bracketed"] or match["address"])
            endpoint = Endpoint(address, int(match["port"])) if match["port"] else address
            written = match["protocol_first"] or match["protocol_between"] or match["protocol_last"]
            protocol = (written or "none").upper()
            return str(endpoint) if protocol == "NONE" else f"{protocol} {endpoint}"
    text = text.removeprefix("group ")
    if match := GROUP.fullmatch(text):
        return f"[{match['group']}]:{match['index']}"
    return text


def _without_keyword(name: object) -> str:
    words = map(str, name) if isinstance(name, tuple) else str(name).split()
    return KEYWORD.sub("", " ".join(words))


def is_ipv4_mark(name: str) -> bool:
    """Tell whether a name is a mark with the family IPv4, which the table's spelling leaves out."""
    match = MARK.fullmatch(_without_keyword(name))
    return bool(match and match["ipv4"])


def spellings(name: str) -> set[str]:
    """Return a canonical name, and the shorter names that also select it.

    For `TCP 192.0.2.1:80` these are `192.0.2.1:80` and `192.0.2.1`.
    """
    if name.startswith("FWM "):
        return {name, name.removesuffix(" IPv6")}
    endpoint = name.rpartition(" ")[2]  # without the protocol
    has_port = "]:" in endpoint or endpoint.count(":") == 1
    address = endpoint.rpartition(":")[0].strip("[]") if has_port else endpoint
    return {name, endpoint, address}


def service_name(vs: VirtualServer) -> str:
    is_ipv6_mark = vs.fwmark is not None and vs.family is Family.INET6
    return canonical(vs_name(vs) + (" IPv6" if is_ipv6_mark else ""))

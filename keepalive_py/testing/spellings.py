"""The ways in which the product writes a service, a server or a word, and the error for any other. Pure."""

from __future__ import annotations

import contextlib
import difflib
import enum
import re
from collections.abc import Collection, Set
from typing import Final

from keepalive_py.config.model import VirtualServer
from keepalive_py.health.messages.names import vs_name
from keepalive_py.net import Endpoint, Family, parse_address

__all__ = [
    "UnknownName",
    "address_name",
    "advice",
    "canonical",
    "choose",
    "service_name",
    "spellings",
    "unknown",
]

PROTOCOL: Final = r"(?i:tcp|udp|sctp|none)"
KEYWORD: Final = re.compile(r"^(virtual_server|real_server|sorry_server|VS|RS) ")
ENDPOINT: Final = re.compile(
    rf"(?:({PROTOCOL}) )?(?:\[(\S+)\]|([\d.]+|\S+(?= |$)))"
    rf"(?::({PROTOCOL}))?(?:[: ](\d+))?(?:[ /]({PROTOCOL}))?"
)
MARK: Final = re.compile(r"(?i)(?:fwm|fwmark) (\d+)(?: (?:ipv4|inet|(ipv6|inet6)))?")
GROUP: Final = re.compile(r"\[?([^\[\]]+?)\]?:(\d+)")
MAX_LISTED: Final = 20


class UnknownName(LookupError, ValueError, AssertionError):
    """A name that cannot match. Tests catch it as any of its bases."""


def advice(name: object, known: Collection[str]) -> str:
    by_lower_case = {each.lower(): each for each in known}
    near = difflib.get_close_matches(str(name).lower(), by_lower_case, 1, cutoff=0.5)
    return f" (did you mean {by_lower_case[near[0]]}?)" if near else ""


def unknown(
    subject: str, name: object, known: Collection[str], title: str = "the configuration has"
) -> UnknownName:
    """Return the error that proposes the nearest of the known names."""
    names = sorted(known) if isinstance(known, Set) else list(known)
    listed = ", ".join(names[:MAX_LISTED]) + (", …" if len(names) > MAX_LISTED else "")
    return UnknownName(f"no {subject} {name}; {title}: {listed or 'none'}{advice(name, names)}")


def choose(subject: str, name: object, known: Collection[str]) -> str:
    """Return the known word that is meant, in any case and with any separator. Raises UnknownName."""
    text = str(name.value if isinstance(name, enum.Enum) else name)
    if text in known:
        return text
    for each in known:
        if re.split("[-_ ]", each.lower()) == re.split("[-_ ]", text.strip().lower()):
            return each
    raise unknown(subject, text, known, "possible")


def canonical(name: object) -> str:
    """Return a service or server as the table writes it, without the parts that `name` leaves out."""
    words = map(str, name) if isinstance(name, tuple) else str(name).split()
    text = KEYWORD.sub("", " ".join(words))
    if match := MARK.fullmatch(text):
        return f"FWM {int(match[1])}" + (" IPv6" if match[2] else "")
    if match := ENDPOINT.fullmatch(text):
        with contextlib.suppress(ValueError):
            address = parse_address(match[2] or match[3])
            place = Endpoint(address, int(match[5])) if match[5] else address
            protocol = (match[1] or match[4] or match[6] or "none").upper()
            return str(place) if protocol == "NONE" else f"{protocol} {place}"
    text = text.removeprefix("group ")
    return f"[{match[1]}]:{match[2]}" if (match := GROUP.fullmatch(text)) else text


def spellings(name: str) -> set[str]:
    """Return a canonical name, and the shorter ones that also select it."""
    if name.startswith("FWM "):
        return {name, name.removesuffix(" IPv6")}
    place = name.rpartition(" ")[2]
    has_port = "]:" in place or place.count(":") == 1
    return {name, place, place.rpartition(":")[0].strip("[]") if has_port else place}


def service_name(vs: VirtualServer) -> str:
    is_ipv6_mark = vs.fwmark is not None and vs.family is Family.INET6
    return canonical(vs_name(vs) + (" IPv6" if is_ipv6_mark else ""))


def address_name(name: object) -> str:
    """Return the address of a line such as `192.0.2.10/24 dev eth0`."""
    return canonical(re.split(r"/| dev | on ", str(name).strip())[0])

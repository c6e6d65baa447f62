"""The rules of nf_tables for session replication, in a table of their own.

- The kernel reports connections of the services when they are established, and no others: half-open
  connections (SYN floods) cause no work. The chain is one of NAT, which sees the first packet only.
- It reports the packet by which a server ends a connection: many in one message, and two minutes before the
  connection leaves the table. That is reported for others only: UDP, and TCP after a RST of the client.
- A packet that belongs to no known connection is dropped for WAIT_TIME and reported, so that we can fetch the
  connection from another node. If nobody knows it, later packets pass, and the sender gets a RST as usual.

Only TCP packets that cannot open a connection are dropped. When a set is full, packets pass.
"""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import ip_address, ip_network
from typing import Final

from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.codecs.conntrack import PROXIED
from keepalive_py.net import Protocol
from keepalive_py.sessions.replication.messages import Settings
from keepalive_py.system import subprocesses

NAME: Final = "keepalive_py_replication"
TABLE: Final = f"inet {NAME}"
NFT_TIMEOUT: Final = 30.0  # s
UNKNOWN_GROUP, ENDED_GROUP = 4784, 4785  # of nfnetlink_log
WAIT_TIME: Final = 5  # s
FORGET_TIME: Final = 60  # s after which a sender that got no RST is asked for again
MAX_REPORTS: Final = 20_000  # packets per second
MAX_PACKETS: Final = 131_072  # that are waited for
FAMILIES: Final = {4: "ip", 6: "ip6"}
# An ACK that the SYN proxy tests for a cookie may belong to a connection of another node.
_PROXY_RULES: Final = (
    f"ct mark {PROXIED} limit rate {MAX_REPORTS}/second burst {MAX_REPORTS} packets "
    f"log group {UNKNOWN_GROUP}",
    f"ct mark {PROXIED} accept",
)


async def apply(text: str) -> None:
    """Have nft(8) execute these commands. Raises KeepaliveError, OSError, TimeoutError."""
    result = await subprocesses.run(["nft", "-f", "-"], NFT_TIMEOUT, standard_input=text.encode())
    if result.status:
        text = result.err.decode(errors="replace").strip()
        raise KeepaliveError(f"nft: {text}")


def ruleset(settings: Settings) -> str:
    """Return the input for `nft -f` that creates or replaces the table."""
    parts = [f"table {TABLE}\ndelete table {TABLE}\ntable {TABLE} {{"]
    for version in FAMILIES:
        parts += _sets(version, settings)
    parts += [
        "chain established {",
        "type nat hook postrouting priority srcnat - 10; policy accept;",
        *(_event_rule(version) for version in FAMILIES),
        "}",
        "chain ended {",  # after the translation: the source is the virtual address
        "type filter hook postrouting priority srcnat + 10; policy accept;",
        "tcp flags & (fin | rst) == 0 accept",
        *(_end_rule(version) for version in FAMILIES),
        "}",
        "chain ask {",
        f"limit rate {MAX_REPORTS}/second burst {MAX_REPORTS} packets log group {UNKNOWN_GROUP}",
        "drop",
        "}",
    ]
    for version in FAMILIES:
        parts += _unknown_chain(version)
    parts += [
        "chain prerouting {",
        "type filter hook prerouting priority mangle; policy accept;",
        "ct state != new accept",
        "meta l4proto != tcp accept",
        "tcp flags & (syn | ack) == syn accept",
        "tcp flags & rst == rst accept",
        *(_PROXY_RULES if settings.proxied else ()),
    ]
    for version, family in FAMILIES.items():
        parts += [
            f"{family} daddr . tcp dport @services{version} goto unknown{version}",
            f"{family} daddr @local{version} goto unknown{version}",
        ]
    return "\n".join([*parts, "}", "}", ""])


def deletion() -> str:
    """Return the input for `nft -f` that removes the table, if it exists."""
    return f"table {TABLE}\ndelete table {TABLE}\n"


def _event_rule(version: int) -> str:
    """Nft 1.0 cannot use the original port as a part of a key. Connections to the same address that are not
    translated are ignored later."""
    return f"ct original {FAMILIES[version]} daddr @virtual{version} ct event set assured,destroy"


def _end_rule(version: int) -> str:
    packet = f"{FAMILIES[version]} saddr . tcp sport @services{version}"
    return f"ct status assured {packet} log group {ENDED_GROUP} ct event set 0"


def _unknown_chain(version: int) -> Iterable[str]:
    family = FAMILIES[version]
    packet = f"{family} saddr . tcp sport . {family} daddr . tcp dport"
    return [
        f"chain unknown{version} {{",
        f"{packet} @waiting{version} goto ask",
        f"{packet} @asked{version} accept",
        f"add @asked{version} {{ {packet} }} add @waiting{version} {{ {packet} }} goto ask",
        "}",
    ]


def _sets(version: int, settings: Settings) -> Iterable[str]:
    address_type = {4: "ipv4_addr", 6: "ipv6_addr"}[version]
    services = [
        f"{ip_address(address)} . {port or '0-65535'}"
        for address, protocol, port in settings.services
        if ip_address(address).version == version and protocol == Protocol.TCP
    ]
    addresses = [str(ip_address(address)) for address in {service[0]: None for service in settings.services}]
    virtual = [text for text in addresses if ip_address(text).version == version]
    local = [text for text in settings.local_ranges if ip_network(text).version == version]
    yield from _set(f"services{version}", f"{address_type} . inet_service", "flags interval", services)
    yield from _set(f"virtual{version}", address_type, "size 65536", virtual)
    yield from _set(f"local{version}", address_type, "flags interval; auto-merge", local)
    packet_type = f"{address_type} . inet_service . {address_type} . inet_service"
    for name, timeout in (("waiting", WAIT_TIME), ("asked", FORGET_TIME)):
        flags = f"flags dynamic,timeout; timeout {timeout}s; size {MAX_PACKETS}"
        yield from _set(f"{name}{version}", packet_type, flags, ())


def _set(name: str, kind: str, flags: str, elements: Iterable[str]) -> Iterable[str]:
    yield f"set {name} {{"
    yield f"type {kind}; {flags};"
    if listed := ", ".join(elements):
        yield f"elements = {{ {listed} }}"
    yield "}"

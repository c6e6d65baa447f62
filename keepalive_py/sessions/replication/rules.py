"""The rules of nf_tables for session replication, in a table of their own.

- The kernel reports connections of the services when they are established, and no others: half-open
  connections (SYN floods) cause no work. The chain is one of NAT, which sees the first packet only.
- It reports the packet by which a server ends a connection, and a client's RST: many in one message, and long
  before the connection leaves the table. That is reported only for others, such as UDP. Both packets are
  taken where they have the server's ends.
- A SYN can open a connection again in an entry that has missed its end. That is reported like a new one.
- A packet that belongs to no known connection is dropped for WAIT_TIME and reported, so that we can fetch the
  connection from another node. If nobody knows it, later packets pass, and the sender gets a RST as usual.
  They are known by their sequence number, since the next connection with the same ports needs asking, too.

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
UNKNOWN_GROUP, ENDED_GROUP, RESET_GROUP, UNKNOWN_RESET_GROUP = range(4784, 4788)  # of nfnetlink_log
WAIT_TIME: Final = 5  # s
FORGET_TIME: Final = 60  # s after which a sender that got no RST is asked for again
MAX_REPORTS: Final = 20_000  # packets per second
MAX_PACKETS: Final = 131_072  # that are waited for
FAMILIES: Final = {4: "ip", 6: "ip6"}
_LIMIT: Final = f"limit rate {MAX_REPORTS}/second burst {MAX_REPORTS} packets"
# An ACK that the SYN proxy tests for a cookie may belong to a connection of another node.
_PROXY_RULES: Final = (
    f"ct mark {PROXIED} {_LIMIT} log group {UNKNOWN_GROUP}",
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
        "chain unknown_reset {",
        *(f"{match} {_LIMIT} log group {UNKNOWN_RESET_GROUP}" for each in FAMILIES for match in _ours(each)),
        "}",
        "chain established {",
        "type nat hook postrouting priority srcnat - 10; policy accept;",
        *(_event_rule(version) for version in FAMILIES),
        "}",
        "chain from_server {",  # before the translation
        "type filter hook prerouting priority mangle - 1; policy accept;",
        "tcp flags & (fin | rst) == 0 accept",
        *_known_rules("ct direction reply", f"log group {ENDED_GROUP} ct event set 0"),
        "tcp flags & rst == rst ct state invalid jump unknown_reset",
        "tcp flags & (fin | syn | rst) == fin ct state invalid jump unknown",  # it makes no entry
        "}",
        "chain from_client {",  # after the translation
        "type filter hook postrouting priority srcnat + 10; policy accept;",
        "tcp flags & (syn | rst) == 0 accept",
        "ct direction reply accept",
        *_known_rules("tcp flags & rst == rst", f"log group {RESET_GROUP} ct event set 0"),
        *_known_rules("tcp flags & syn == syn", "ct event set protoinfo,destroy"),
        "}",
        "chain ask {",
        f"{_LIMIT} log group {UNKNOWN_GROUP}",
        "drop",
        "}",
    ]
    for version in FAMILIES:
        parts += _unknown_chain(version)
    parts += [
        "chain unknown {",
        *(f"{match} goto unknown{version}" for version in FAMILIES for match in _ours(version)),
        "}",
        "chain prerouting {",
        "type filter hook prerouting priority mangle; policy accept;",
        "ct state != new accept",
        "meta l4proto != tcp accept",
        "tcp flags & (syn | ack) == syn accept",
        "tcp flags & rst == rst accept",
        *(_PROXY_RULES if settings.proxied else ()),
        "goto unknown",
    ]
    return "\n".join([*parts, "}", "}", ""])


def deletion() -> str:
    """Return the input for `nft -f` that removes the table, if it exists."""
    return f"table {TABLE}\ndelete table {TABLE}\n"


def _event_rule(version: int) -> str:
    """Nft 1.0 cannot use the original port as a part of a key. Connections to the same address that are not
    translated are ignored later."""
    return f"ct original {FAMILIES[version]} daddr @virtual{version} ct event set assured,destroy"


def _known_rules(match: str, action: str) -> Iterable[str]:
    for version, family in FAMILIES.items():
        yield f"{match} ct status assured ct original {family} daddr @virtual{version} {action}"


def _ours(version: int) -> Iterable[str]:
    """Return the matches for the packets of clients, and for those of real servers."""
    family = FAMILIES[version]
    return f"{family} daddr . tcp dport @services{version}", f"{family} daddr @local{version}"


def _packet(version: int) -> str:
    return f"{FAMILIES[version]} saddr . tcp sport . {FAMILIES[version]} daddr . tcp dport"


def _unknown_chain(version: int) -> Iterable[str]:
    packet = _packet(version)
    segment = f"{packet} . tcp sequence"
    return [
        f"chain unknown{version} {{",
        f"{packet} @waiting{version} goto ask",
        f"{segment} @asked{version} accept",
        f"add @asked{version} {{ {segment} }} add @waiting{version} {{ {packet} }} goto ask",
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
    yield from _set(f"services{version}", f"type {address_type} . inet_service", "flags interval", services)
    yield from _set(f"virtual{version}", f"type {address_type}", "size 65536", virtual)
    yield from _set(f"local{version}", f"type {address_type}", "flags interval; auto-merge", local)
    for name, more, timeout in (("waiting", "", WAIT_TIME), ("asked", " . tcp sequence", FORGET_TIME)):
        flags = f"flags dynamic,timeout; timeout {timeout}s; size {MAX_PACKETS}"
        yield from _set(f"{name}{version}", f"typeof {_packet(version)}{more}", flags, ())


def _set(name: str, kind: str, flags: str, elements: Iterable[str]) -> Iterable[str]:
    yield f"set {name} {{"
    yield f"{kind}; {flags};"
    if listed := ", ".join(elements):
        yield f"elements = {{ {listed} }}"
    yield "}"

"""The rules of nf_tables for session replication, in a table of their own.

- The kernel reports connections of the services when they are established, and no others: half-open
  connections (SYN floods) cause no work. The chain is one of NAT, which sees the first packet only.
- It reports the packet by which a server ends a connection, and a client's RST: many in one message, and long
  before the connection leaves the table. That is reported only for others, such as UDP. Both packets are
  taken where they have the server's ends. The RST is also noted in a set, for a replicator that starts later:
  an entry that sees one direction doubts it, and stays established. While no replicator runs, so is the
  server's packet, since its entry expires within seconds. Otherwise another set has it, for a replicator
  that has just died.
- A SYN can open a connection again in an entry that has missed its end. That is reported like a new one.
  The SYN is reported and noted too, and dropped if the entry has another node's local address: no node would
  see the whole handshake and copy the connection. We delete that entry, and the next SYN makes a new one.
- A packet that belongs to no known connection is dropped for WAIT_TIME and reported, so that we can fetch the
  connection from another node. If nobody knows it, later packets pass, and the sender gets a RST as usual.
  They are known by their sequence number, since the next connection with the same ports needs asking, too.
  While the replicator's heartbeat is missing, nobody can ask, so they are dropped for up to AWAY_TIME.

Otherwise only TCP packets that cannot open a connection are dropped. When a set is full, packets pass.
"""

from __future__ import annotations

from ipaddress import ip_network
from typing import Final

from keepalive_py.config.blocks.session_replication import PORT
from keepalive_py.kernel.codecs import nft_expressions as rule
from keepalive_py.kernel.codecs import nft_objects as objects
from keepalive_py.kernel.codecs.nft_expressions import ACCEPT, ACK, FIN, RST, SYN
from keepalive_py.kernel.codecs.nft_objects import MEMBER, Chain, Objects, Set
from keepalive_py.kernel.codecs.nftables import DIGIT, LENGTH
from keepalive_py.kernel_resources import (
    LOG_GROUPS,
    PROXIED,
    REPLICATION_TABLE,
    Hooks,
)
from keepalive_py.net import Family, Protocol
from keepalive_py.sessions.replication.messages import Settings

NAME: Final = REPLICATION_TABLE
UNKNOWN_GROUP, ENDED_GROUP, RESET_GROUP, UNKNOWN_RESET_GROUP, SYN_GROUP = LOG_GROUPS
WAIT_TIME: Final = 5  # s
FORGET_TIME: Final = 60  # s after which a sender that got no RST is asked for again
HEARTBEAT_TIME: Final = 2  # s after the last heartbeat from which the replicator counts as away
AWAY_TIME: Final = 600  # s after which it is not waited for any longer
RESET_TIME: Final = 120  # s for which an end or a SYN is noted
MAX_REPORTS: Final = 20_000  # packets per second
MAX_PACKETS: Final = 131_072  # that are waited for
DESTROY, ASSURED, PROTOINFO = 1 << 2, 1 << 4, 1 << 5  # enum ip_conntrack_events
HOOKS: Final = {
    "established": Hooks.ESTABLISHED,
    "from_server": Hooks.SERVER_ENDS,
    "from_client": Hooks.CLIENT_ENDS,
    "prerouting": Hooks.UNKNOWN_HELD,
}
RESETS: Final = {family: f"reset{DIGIT[family]}" for family in Family}  # sets of the server's ends
ENDED: Final = {family: f"ended{DIGIT[family]}" for family in Family}  # likewise
REOPENED: Final = {family: f"reopened{DIGIT[family]}" for family in Family}  # likewise
ASKED: Final = {family: f"asked{DIGIT[family]}" for family in Family}  # sets of segments
TCP: Final = rule.of_protocol(Protocol.TCP)
FAMILY: Final = rule.FAMILY._replace(type=rule.TYPE_FAMILY)
LIMIT: Final = rule.within_rate(MAX_REPORTS)


def table(settings: Settings) -> Objects:
    built = Objects()
    is_reply = rule.load(rule.DIRECTION) + rule.compare(bytes([rule.REPLY]))
    is_invalid, ask = rule.has_bits(rule.STATE, rule.STATE_INVALID), LIMIT + rule.log_to(UNKNOWN_GROUP)
    is_proxied, no_events = rule.has_number(rule.CONNECTION_MARK, PROXIED), rule.set_number(rule.EVENTS, 0)
    rules = {
        "established": _virtual(b"", rule.set_number(rule.EVENTS, ASSURED | DESTROY)),
        "from_server": [
            _flags(0, FIN | RST) + ACCEPT,
            *_known(TCP + is_reply, rule.log_to(ENDED_GROUP) + no_events + rule.jump("note_end")),
            _flags(RST, RST) + is_invalid + rule.jump("unknown_reset"),
            _flags(FIN, FIN | SYN | RST) + is_invalid + rule.jump("unknown"),  # it makes no entry
        ],
        "from_client": [
            _flags(0, SYN | RST) + ACCEPT,
            is_reply + ACCEPT,
            *_known(_flags(RST, RST), rule.log_to(RESET_GROUP) + no_events + rule.jump("note_reset")),
            *_known(_flags(SYN, SYN), rule.jump("reopened")),
        ],
        "reopened": [
            rule.set_number(rule.EVENTS, PROTOINFO | DESTROY),
            LIMIT + rule.log_to(SYN_GROUP),
            *(_add_notes(built, family, name) for family, name in REOPENED.items()),
            *_drop_guests(settings),
        ],
        "prerouting": [
            rule.lacks_bits(rule.STATE, rule.STATE_NEW) + ACCEPT,
            _flags(SYN, SYN | ACK) + ACCEPT,
            _flags(RST, RST) + ACCEPT,
            _add_heartbeat(built, settings.mark),
            # An ACK that the SYN proxy tests for a cookie may belong to a connection of another node.
            *((TCP + is_proxied + ask, is_proxied + ACCEPT) if settings.proxied else ()),
            TCP + rule.jump("unknown"),
        ],
        "ask": [ask, rule.DROP],
        "unknown": [],
        "unknown_reset": [],
        "note_reset": [_add_notes(built, family, name) for family, name in RESETS.items()],
        "note_end": [
            rule.load(FAMILY) + rule.is_in("running") + rule.jump("note_reported"),
            *(_add_notes(built, family, name, is_reply=True) for family, name in RESETS.items()),
        ],
        "note_reported": [
            *(_add_notes(built, family, name, is_reply=True) for family, name in ENDED.items()),
            ACCEPT,
        ],
        # No packet gets here. The kernel gives entries room for labels only while a rule sets one.
        "labels": [rule.store(rule.LABELS, bytes(15) + b"\x80")],
    }
    for family in Family:
        for is_ours in _add_services(built, family, settings):
            rules["unknown"].append(is_ours + rule.jump(f"unknown{DIGIT[family]}"))
            rules["unknown_reset"].append(is_ours + LIMIT + rule.log_to(UNKNOWN_RESET_GROUP))
        rules[f"unknown{DIGIT[family]}"] = _add_waiting(built, family)
    built.chains = {name: Chain(tuple(each), HOOKS.get(name)) for name, each in rules.items()}
    return built


def _flags(value: int, among: int) -> bytes:
    return TCP + rule.tcp_flags(value, among)


def _virtual(match: bytes, action: bytes) -> list[bytes]:
    """Connections to the same address that are not translated are ignored later."""
    return [
        rule.only(each) + match + rule.load(rule.VIRTUAL[each]) + rule.is_in(f"virtual{DIGIT[each]}") + action
        for each in Family
    ]


def _known(match: bytes, action: bytes) -> list[bytes]:
    return _virtual(match + rule.has_bits(rule.STATUS, rule.STATUS_ASSURED), action)


def _drop_guests(settings: Settings) -> list[bytes]:
    own = list(map(ip_network, settings.local_addresses))
    shared = set(map(ip_network, settings.local_ranges)).difference(own) if own else ()
    return [
        *(rule.comes_from(each) + ACCEPT for each in own),
        *(rule.comes_from(each) + rule.DROP for each in sorted(shared, key=str)),
    ]


def _add_services(built: Objects, family: Family, settings: Settings) -> list[bytes]:
    """Return the matches for the packets of clients, and for those of real servers."""
    target, matches = rule.ENDS[family][2:], []
    services = [service for service in settings.services if len(service[0]) == LENGTH[family]]
    of_tcp = [(address, port) for address, protocol, port in services if protocol == Protocol.TCP]
    for word, fields, keys in (
        ("virtual", target[:1], [address for address, _, _ in services]),
        ("services", target, [address + port.to_bytes(2) + bytes(2) for address, port in of_tcp if port]),
        ("all_ports", target[:1], [address for address, port in of_tcp if not port]),
    ):
        name = word + DIGIT[family]
        built.sets[name], built.elements[name] = Set(fields), dict.fromkeys(keys, MEMBER)
        matches.append(rule.only(family, Protocol.TCP) + rule.load(*fields) + rule.is_in(name))
    local = (each for each in map(ip_network, settings.local_ranges) if str(each.version) == DIGIT[family])
    return [*matches[1:], *map(rule.goes_to, local)]


def _add_notes(built: Objects, family: Family, name: str, *, is_reply: bool = False) -> bytes:
    ends = rule.ENDS[family]
    of_server = ends if is_reply else (*ends[2:], *ends[:2])
    built.sets[name] = Set(ends, flags=objects.SET_DYNAMIC | objects.SET_TIMEOUT, size=MAX_PACKETS)
    return rule.only(family, Protocol.TCP) + rule.load(*of_server) + rule.keep_in(name, RESET_TIME)


def _add_heartbeat(built: Objects, mark: int) -> bytes:
    beat = rule.has_bits(rule.MARK, mark) + rule.on_loopback(rule.INPUT_INTERFACE, PORT)
    for name, seconds in (("running", HEARTBEAT_TIME), ("expected", AWAY_TIME)):
        built.sets[name] = Set((FAMILY,), flags=objects.SET_DYNAMIC | objects.SET_TIMEOUT, size=MAX_PACKETS)
        beat += rule.load(FAMILY) + rule.keep_in(name, seconds)
    return beat + rule.DROP


def _add_waiting(built: Objects, family: Family) -> list[bytes]:
    waiting, asked, ends = f"waiting{DIGIT[family]}", ASKED[family], rule.ENDS[family]
    segment = (*ends[:2], rule.DESTINATION_PORT, rule.SEQUENCE)  # nft(8) lists no key of more parts
    for name, fields in ((waiting, ends), (asked, segment)):
        built.sets[name] = Set(fields, flags=objects.SET_DYNAMIC | objects.SET_TIMEOUT, size=MAX_PACKETS)
    note = (
        rule.load(*segment)
        + rule.keep_in(asked, FORGET_TIME)
        + rule.load(*ends)
        + rule.keep_in(waiting, WAIT_TIME)
    )
    is_away = rule.load(FAMILY) + rule.is_in("expected") + rule.load(FAMILY) + rule.is_not_in("running")
    rules = (
        rule.load(*ends) + rule.is_in(waiting) + rule.jump("ask"),
        rule.load(*segment) + rule.is_in(asked) + is_away + rule.jump("ask"),
        rule.load(*segment) + rule.is_in(asked) + ACCEPT,
        note + rule.jump("ask"),
    )
    return [*(rule.only(family, Protocol.TCP) + each for each in rules), ACCEPT]

"""Builds the nftables table that counts the handshakes of each server, and holds its refusals back. Pure.

`kernel_source` calls `table`, and writes the resulting `Objects` (chains, sets and elements) to the kernel.
A rule is a byte string of encoded expressions, which `+` joins. It stops at the first condition that fails.

A *refusal* is a server's reset or ICMP error in answer to a SYN. To *hold it back* is to drop it, so that the
client repeats its SYN and can get another server (`redispatch`). Only the daemon can move the client, so
refusals are dropped only while the daemon's heartbeat, a datagram on loopback, arrives.

A *target* is a server's address and port, and a *connection* is that together with the client's. With NAT,
the packets of a handshake have these effects:

    SYN       counts as `begun`; the connection enters the set `pending`, and the target the set `waiting`
    SYN-ACK   counts as `completed` if the connection is in `pending`; both leave their sets
    refusal   counts as `refused`; with `redispatch`, the connection's refusals are dropped for HOLD_TIME

So the daemon has to poll only `waiting` to find the servers that owe an answer. With DR and TUN the answers
bypass this node (`ForwardingMode.sees_answers` is false), and the client's first ACK stands in for the
SYN-ACK.

Each `ForwardingMode` (a forwarding method with its families) has its own sets:

| set | key | content |
|---|---|---|
| `servers` | server | the observed servers |
| `waiting` | target | it owes a client an answer |
| `pending` | connection | its handshake is under way; with NAT, the time left tells its age |
| `abandoned` | connection | the node has given up this handshake, so it cannot translate a late answer |
| `awaited` | client | with IPVS: it has not repeated its abandoned SYN yet, so the answer is still of use |
| `refusing` | target | it has just refused a client |
| `begun`, `completed`, `refused` | target | the counters above |
| `known` | target | counts the SYNs from `clients`, whose addresses are not forged |
| `clients` | client's address | a server has answered it lately |
| `served` | target | it has completed a handshake; only with servers whose port the client chooses |
| `others` | server's address | counts the SYNs for ports that are not in `served` |
| `released` | server | its refusals pass at once, because its clients cannot get another server |
| `held`, `passing` | connection | its refusals are dropped while it is in `held`, and pass afterwards |

All modes share these sets:

| set | content |
|---|---|
| `running` | an element while the heartbeat arrives |
| `services*`, `arrived_*` | the observed services, and a counter of the SYNs for each |
| `from_linux*` | the connections that a Linux client has just begun, for `hurry` |
| `exempt*` | the services without `redispatch` that share a server with one that has it |
| `exempt_clients*` | their recent clients, which get all refusals |

A mode ends the full names of its sets, as in `servers_nat4`. Some sets have variants: `servers_any_nat4`
is for servers whose port the client chooses, and `icmp_servers_nat4` for the packet that an ICMP error
quotes, whose fields have other types in nft(8).

A `Packet` says where one kind of packet has its `target`, `client` and `connection`, as keys for these sets.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import product
from typing import Final, NamedTuple

from keepalive_py.config.model import Forwarding
from keepalive_py.dataplane.session_rules.service_sets import add_service_sets
from keepalive_py.kernel.codecs import nft_expressions as rule
from keepalive_py.kernel.codecs import nft_objects as objects
from keepalive_py.kernel.codecs.nft_expressions import ACCEPT, ACK, RST, SYN, Field, load
from keepalive_py.kernel.codecs.nft_objects import MEMBER, SLOT, Chain, Objects, Set
from keepalive_py.kernel.codecs.nftables import DIGIT, LENGTH
from keepalive_py.kernel_resources import DISCARD_PORT, MARK_BIT, PROXIED, Hooks
from keepalive_py.net import Family, Protocol
from keepalive_py.observer.packet_fields import FLAGS, Packet, embedded_packet, request_packet
from keepalive_py.observer.targets import ForwardingMode
from keepalive_py.plan.table import ServiceKey
from keepalive_py.wire import probes

# Seconds.
WAIT_TIME: Final = 1.5  # for which a target stays in `waiting` after a SYN
ANSWERED_TIME: Final = 0.02  # for which it stays there after a completed handshake
REFUSING_TIME: Final = 0.5  # for which a target stays in `refusing`
SWEEP_INTERVAL: Final = 0.25  # between two garbage collections of a set
COUNT_TIME: Final = 86400  # for which an idle counter is kept
CLIENT_TIME: Final = 60  # for which a client is known to be answered
ACK_TIME: Final = 5  # for which a client's ACK is awaited after its last SYN, with DR and TUN
ANSWER_TIME: Final = 8  # for which a server's answer is awaited after the first SYN, with NAT
REPEAT_TIME: Final = ANSWER_TIME - 1  # the same after a repeated SYN, which thus never looks like a new one
ABANDONED_TIME: Final = 130  # for which the late answers of an abandoned handshake are dropped
HURRY_TIME: Final = 0.6  # for which a connection stays in `from_linux`
HOLD_TIME: Final = 1.5  # for which the refusals of a connection are dropped
PASS_TIME: Final = 8  # for which a connection is not held back a second time
EXEMPT_TIME: Final = 0.5  # for which refusals pass after a SYN to a service without `redispatch`
HEARTBEAT_TIME: Final = 1  # for which `running` keeps its element after a heartbeat
MAX_CLIENTS: Final = 4096
MAX_CONNECTIONS: Final = 1 << 16
EXPIRING: Final = objects.SET_DYNAMIC | objects.SET_TIMEOUT
TCP: Final = rule.of_protocol(Protocol.TCP)
# Matches a segment without SYN and RST. The kernel masks four bytes faster than one.
NO_SYN_OR_RST: Final = (
    TCP
    + load(rule.payload(rule.TRANSPORT_HEADER, 12, 4))
    + rule.mask(bytes([0, SYN | RST, 0, 0]))
    + rule.compare(bytes(4))
)
LOAD_ZERO: Final = rule.next_number(1, 0)  # a counter modulo 1, so always 0: the only key of `running`
# Linux sends the options of a SYN in these orders. Each is a list of offsets in the TCP header, with the
# bytes there. The first option is the maximum segment size, at offset 20.
LINUX_OPTIONS: Final = (
    ((24, b"\4\2\x08\x0a"), (36, b"\1\3\3")),  # SACK, timestamps, padding, window scale
    ((24, b"\1\1\4\2"), (28, b"\1\3\3")),  # the same without timestamps
)
TOA_LENGTH: Final = {Family.INET: 8, Family.INET6: 20}  # of the option that `toa` puts before all others
DATA_OFFSET: Final = rule.payload(rule.TRANSPORT_HEADER, 12, 1)  # the header's length, in words, times 16
HAS_ONE_OPTION: Final = load(DATA_OFFSET) + rule.compare(b"\x60")
ICMP_TYPE: Final = rule.payload(rule.TRANSPORT_HEADER, 0, 1)
ICMP_CODE: Final = rule.payload(rule.TRANSPORT_HEADER, 1, 1)
ICMP_HEADER: Final = 8  # bytes before the quoted packet
# The protocol and the type of "destination unreachable".
UNREACHABLE: Final = {Family.INET: (probes.ICMP, 3), Family.INET6: (probes.ICMP6, 1)}
NEEDS_FRAGMENTS: Final = 4  # a code of ICMP

# Suffixes of the names of sets: whether the server has a port, or the client chooses it.
FIXED_PORT: Final = ""
ANY_PORT: Final = "_any"
# Prefixes of the names of sets: how the server refuses a connection.
BY_RESET: Final = ""
BY_ICMP: Final = "icmp_"

# The servers of each mode. A name is the packed address, followed by the port unless clients choose it.
Names = Mapping[ForwardingMode, Collection[bytes]]


class RequestChain(enum.StrEnum):
    """A base chain that sees the packets to a server. The value begins the names of its subchains.

    | base chain | attached at | jumps to, for example |
    |---|---|---|
    | `output` | `Hooks.HANDSHAKES_OUT` | `begin_nat4` |
    | `forward` | `Hooks.HANDSHAKES` | `wait_nat4` |
    | `leave` | `Hooks.SYN_LEAVES` | `count_nat4` |
    """

    OUTPUT = "begin"  # IPVS sends requests through it. Our checks and the SYNs of the SYN proxy pass it too
    FORWARD = "wait"  # with the nftables dataplane
    LEAVE = "count"  # where the SYN leaves the node, with the nftables dataplane


class _ServerSet(NamedTuple):
    """The observed servers with a fixed port, or those whose clients choose the port."""

    prefix: str  # BY_RESET or BY_ICMP
    suffix: str  # FIXED_PORT or ANY_PORT
    match: bytes  # the condition that the packet's server is in the set
    key: tuple[Field, ...]


class _SynRules(NamedTuple):
    """The rules that a SYN to an observed server passes, in this order."""

    for_connection: list[bytes]
    for_target: list[bytes]  # if clients choose the port, these apply only to a target in `served`


class Options(NamedTuple):
    """The properties of the node and its observed services that decide which rules the table has."""

    in_ipvs: bool  # the dataplane is IPVS, and not nftables
    has_fullnat: bool
    is_tracked: bool  # conntrack follows all services
    has_syn_proxy: bool
    redispatches: bool
    mark: int = 1 << MARK_BIT  # of the heartbeat, and of the probes from local addresses


def table(
    servers: Names, services: Iterable[ServiceKey], options: Options, exempt: Iterable[ServiceKey] = ()
) -> Objects:
    """Return the table with no server released. The clients of `exempt` services get all refusals.

    At the hooks that the table uses, a packet has the addresses of client and server, also with FULLNAT. Each
    base chain costs a packet some 350 instructions, so the hooks are chosen such that a packet passes only
    one: IPVS sends requests through `output`, and `leave` has the type `nat`, so it sees only the first
    packet of a connection.

    | dataplane | a client's SYN enters `waiting` in | it is counted in | answers are seen in |
    |---|---|---|---|
    | IPVS | `output` | `output` | `forward` |
    | nftables | `forward` | `leave` | `forward` |
    | nftables, from the SYN proxy | `output` | `leave` | `forward` |
    """
    built = Objects()
    exempt = list(exempt)
    exemption_rules = _note_exempt_clients(built, exempt)
    families = {mode.client_family for mode in servers if mode.sees_answers and options.redispatches}
    after_counting = _note_linux_clients(built, families, exempt) if families else ACCEPT
    _count_arrivals(built, services, options, exemption_rules, after_counting)
    forward = list[bytes]()
    leave = list[bytes]()
    # Segments without SYN and RST skip all rules, unless DR or TUN needs the client's ACK.
    has_only_nat = all(mode.sees_answers for mode in servers)
    output = [NO_SYN_OR_RST + ACCEPT] if has_only_nat else []
    for mode in sorted(servers, key=lambda mode: (not mode.sees_answers, mode.name)):
        rules = _ModeRules(built, mode, servers[mode], options)
        output += rules.requests(RequestChain.OUTPUT, waits=True, counts=options.in_ipvs)
        if mode.sees_answers and not options.in_ipvs:
            forward += rules.requests(RequestChain.FORWARD, waits=True, counts=False)
            leave += rules.requests(RequestChain.LEAVE, waits=False, counts=True)
        if mode.sees_answers:
            forward += rules.answers()
    output.append(_heartbeat_rule(built, options.mark))
    built.chains["output"] = Chain(tuple(output), Hooks.HANDSHAKES_OUT)
    if forward:
        built.chains["forward"] = Chain((NO_SYN_OR_RST + ACCEPT, *forward), Hooks.HANDSHAKES)
    if leave:
        built.chains["leave"] = Chain(tuple(leave), Hooks.SYN_LEAVES)
    return built


def with_servers(base: Objects, servers: Names) -> Objects | None:
    """Return a table with other servers in the same modes, or None if they need other rules."""
    built = Objects(base.chains, base.sets, dict(base.elements))
    for mode, names in servers.items():
        members = _by_suffix(mode, names)
        suffixes = {
            suffix for suffix in (FIXED_PORT, ANY_PORT) if f"servers{suffix}_{mode.name}" in base.sets
        }
        if members.keys() != suffixes:
            return None
        for prefix, suffix in product((BY_RESET, BY_ICMP), members):
            name = f"{prefix}servers{suffix}_{mode.name}"
            if name in base.sets:
                built.elements[name] = members[suffix]
    return built


def with_released(base: Objects, released: Iterable[tuple[ForwardingMode, bytes]]) -> Objects:
    """Return the table in which the refusals of these servers pass at once."""
    built = Objects(base.chains, base.sets, dict(base.elements))
    for mode, name in released:
        suffix = ANY_PORT if len(name) == LENGTH[mode.server_family] else FIXED_PORT
        for prefix in (BY_RESET, BY_ICMP):
            set_name = f"{prefix}released{suffix}_{mode.name}"
            if set_name in built.sets:
                built.elements.setdefault(set_name, {})[name] = MEMBER
    return built


def _heartbeat_rule(built: Objects, mark: int) -> bytes:
    """Declare the set `running`, and return the rule that renews its element at each heartbeat."""
    built.sets["running"] = Set((SLOT,), flags=EXPIRING)
    is_heartbeat = rule.has_bits(rule.MARK, mark) + rule.on_loopback(rule.OUTPUT_INTERFACE, DISCARD_PORT)
    return is_heartbeat + LOAD_ZERO + rule.keep_in("running", HEARTBEAT_TIME) + rule.DROP


def _note_exempt_clients(built: Objects, services: Iterable[ServiceKey]) -> list[bytes]:
    """Return the rules that note the clients of these services, so that their refusals can pass.

    These services have no `redispatch`, but share a server with a service that has it. A refusal names only
    the server and the client, and IPVS works without conntrack, so the service is recognized by its client.
    For ICMP errors the key is the client's address alone, because nft(8) gives the port in the quoted packet
    another type.
    """
    rules = []
    for kind, name in add_service_sets(built, "exempt", services):
        note = b""
        client = (rule.SOURCE[kind.family], rule.SOURCE_PORT)
        for prefix, key in ((BY_RESET, client), (BY_ICMP, client[:1])):
            clients = f"{prefix}exempt_clients{DIGIT[kind.family]}"
            built.sets[clients] = Set(
                key, flags=EXPIRING, size=MAX_CONNECTIONS, sweep_interval=SWEEP_INTERVAL
            )
            note += load(*key) + rule.keep_in(clients, EXEMPT_TIME)
        rules.append(rule.only(kind.family, Protocol.TCP) + load(*kind.in_packet) + rule.is_in(name) + note)
    return rules


def _note_linux_clients(built: Objects, families: Collection[Family], exempt: Iterable[ServiceKey]) -> bytes:
    """Add the chain that notes the SYNs of Linux clients, and return the jump to it.

    It sees a SYN before its translation, and so knows the virtual address, which IPVS tells nobody.
    """
    rules = [
        rule.only(kind.family, Protocol.TCP) + load(*kind.in_packet) + rule.is_in(name) + ACCEPT
        for kind, name in add_service_sets(built, "exempt", exempt)
    ]
    for family in sorted(families):
        name = f"from_linux{DIGIT[family]}"
        connection = rule.ENDS[family]
        built.sets[name] = Set(
            connection, flags=EXPIRING, size=MAX_CONNECTIONS, sweep_interval=SWEEP_INTERVAL
        )
        note = load(*connection) + rule.add_to(name, HURRY_TIME)
        for order, shift in product(LINUX_OPTIONS, (0, TOA_LENGTH[family])):
            rules.append(rule.only(family, Protocol.TCP) + _has_options(order, shift) + note + ACCEPT)
    built.chains["note_linux"] = Chain((*rules, ACCEPT))
    return rule.jump("note_linux")


def _has_options(order: tuple[tuple[int, bytes], ...], shift: int) -> bytes:
    """Match a SYN with one of LINUX_OPTIONS, behind `shift` bytes of another option."""
    match = b"".join(
        load(rule.payload(rule.TRANSPORT_HEADER, offset + shift, len(value))) + rule.compare(value)
        for offset, value in order
    )
    if order is LINUX_OPTIONS[-1]:  # OpenBSD begins like this, but its timestamps follow
        match += load(DATA_OFFSET) + rule.compare(bytes([(32 + shift) // 4 << 4]))
    return match


def _count_arrivals(
    built: Objects, services: Iterable[ServiceKey], options: Options, rules: list[bytes], verdict: bytes
) -> None:
    """Add the chains that count the SYNs for each service. The counting is appended to `rules`, and ends with
    the `verdict`."""
    if options.has_syn_proxy:
        # Skip a SYN that the proxy will answer with a cookie, since it goes to no server.
        rules.append(rule.has_number(rule.CONNECTION_MARK, PROXIED) + ACCEPT)
    for kind, name in add_service_sets(built, "services", services):
        key = load(*kind.in_packet)
        counters = f"arrived_{kind.name}"
        built.sets[counters] = Set(kind.in_packet, flags=EXPIRING)
        count = key + rule.count_in(counters, COUNT_TIME)
        rules.append(rule.only(kind.family, Protocol.TCP) + key + rule.is_in(name) + count + verdict)
    built.chains["arrived"] = Chain((*rules, ACCEPT))
    # ARRIVED_TRACKED has the type `nat`: it sees only a connection's first packet, but needs conntrack.
    hook = Hooks.ARRIVED_TRACKED if options.is_tracked else Hooks.ARRIVED
    built.chains["arrive"] = Chain((TCP + rule.tcp_flags(SYN, FLAGS) + rule.jump("arrived"),), hook)


def _by_suffix(mode: ForwardingMode, names: Collection[bytes]) -> dict[str, objects.Elements]:
    """Return the elements of the sets of servers. ANY_PORT has those without a port."""
    length = LENGTH[mode.server_family]
    without_port = {name: MEMBER for name in names if len(name) == length}
    with_port = dict.fromkeys(names, MEMBER)
    for name in without_port:
        del with_port[name]
    return {
        suffix: members for suffix, members in ((FIXED_PORT, with_port), (ANY_PORT, without_port)) if members
    }


class _ModeRules:
    """Adds the chains and sets of one mode to a table.

    Building a rule also declares the sets that the rule fills. The first declaration of a set counts.
    """

    def __init__(
        self, built: Objects, mode: ForwardingMode, names: Collection[bytes], options: Options
    ) -> None:
        self._built = built
        self._mode = mode
        self._options = options
        self._names = _by_suffix(mode, names)

    def requests(self, hook: RequestChain, *, waits: bool, counts: bool) -> Iterator[bytes]:
        """Yield the rules for packets to a server.

        With `waits`, a SYN puts its server into `waiting`. With `counts`, the SYN is counted.
        """
        packet = request_packet(self._mode)
        syn_rules = self._syn_rules(hook, packet, waits=waits, counts=counts)
        if not self._mode.sees_answers:
            is_ack = packet.has_flags(ACK, among=SYN | ACK | RST)
            yield is_ack + b"".join(self._complete_handshake(packet)) + ACCEPT
        for servers in self._servers(packet):
            rules = list(syn_rules.for_connection)
            if servers.suffix == ANY_PORT:
                rules.append(self._skip_unserved_port(packet, counts=counts))
            rules += syn_rules.for_target
            if len(rules) == 1:  # a single rule needs no chain
                action = rules[0] + ACCEPT
            else:
                action = self._jump_to_new_chain(hook + servers.suffix, packet, rules)
            yield packet.has_flags(SYN) + servers.match + action

    def _syn_rules(self, hook: RequestChain, packet: Packet, *, waits: bool, counts: bool) -> _SynRules:
        connection = packet.connection
        rules = _SynRules(for_connection=[], for_target=[])
        if hook != RequestChain.FORWARD and self._mode.method is not Forwarding.TUN:
            # Skip this node's own connections: their answers are not forwarded, so the rules would never see
            # them. With TUN the test would skip every packet, because the outer source is this node.
            rules.for_connection.append(rule.FROM_THIS_HOST + ACCEPT)
        if hook != RequestChain.FORWARD and self._mode.sees_answers and self._options.has_fullnat:
            # Skip the probes from local addresses. Other programs may use the mark for clients' packets,
            # whose SYNs usually have more options.
            rules.for_connection.append(
                rule.has_bits(rule.MARK, self._options.mark) + HAS_ONE_OPTION + ACCEPT
            )
        if waits:
            rules.for_target.append(self._mark_waiting(packet.target, WAIT_TIME))
            pending = self._declare_set("pending", connection, MAX_CONNECTIONS, SWEEP_INTERVAL)
            if self._mode.sees_answers:
                is_repeated = self._is_in("pending", connection)
                rules.for_connection.append(
                    is_repeated + load(*connection) + rule.keep_in(pending, REPEAT_TIME)
                )
                rules.for_connection.append(load(*connection) + rule.add_to(pending, ANSWER_TIME))
            else:
                rules.for_connection.append(load(*connection) + rule.keep_in(pending, ACK_TIME))
        if counts:
            rules.for_target.append(self._count_syn(packet))
        holds_refusals_back = self._mode.sees_answers and self._options.redispatches
        if holds_refusals_back and self._options.in_ipvs:
            # The client has got this server again, so its answer will be translated.
            abandoned = self._declare_set("abandoned", connection, MAX_CONNECTIONS)
            rules.for_connection.append(load(*connection) + rule.delete_from(abandoned))
            awaited = self._declare_set("awaited", packet.client, MAX_CONNECTIONS)
            rules.for_connection.append(load(*packet.client) + rule.delete_from(awaited))
        sees_proxied_syns = hook == RequestChain.OUTPUT and self._options.has_syn_proxy
        if holds_refusals_back and sees_proxied_syns:
            # The SYN proxy never repeats its SYN, so a refusal of that SYN must pass. Such a SYN is
            # recognized by its acknowledgement number, which has the cookie and is not 0.
            is_proxied = load(rule.ACKNOWLEDGEMENT) + rule.compare(bytes(4), equal=False)
            rules.for_target.append(is_proxied + self._add_to("passing", connection, PASS_TIME))
        return rules

    def _skip_unserved_port(self, packet: Packet, *, counts: bool) -> bytes:
        """Return the rule that ends the chain if the SYN is for a port that is not in `served`.

        A client may choose a port on which nothing listens. That must not make the server a suspect.
        """
        server_address = packet.target[0]
        count = self._count("others", (server_address,)) if counts else b""
        return self._is_not_in("served", packet.target) + count + ACCEPT

    def _count_syn(self, packet: Packet) -> bytes:
        """Return the rule that counts a SYN as `begun`, and as `known` too if its client is in `clients`."""
        known = b""
        # Count a SYN as `known` only if it has got into `pending`. If that set was full, the answer to the
        # SYN could not be counted, and the server would seem to ignore it.
        if self._mode.sees_answers:
            known = self._is_known_client(packet.client[0]) + self._is_in("pending", packet.connection)
            known += self._count("known", packet.target)
        return self._count("begun", packet.target) + known

    def answers(self) -> Iterator[bytes]:
        """Yield the rules for what a server answers to a SYN."""
        family = self._mode.server_family
        server, server_port, client, client_port = rule.ENDS[family]
        packet = Packet(rule.only(family, Protocol.TCP), (server, server_port), (client, client_port))
        done = b"".join(self._complete_handshake(packet)) + self._note_known_client(client)
        if self._options.redispatches:
            yield packet.has_flags(SYN | ACK) + self._drop_late_answer(packet, done)
        yield packet.has_flags(SYN | ACK) + done + ACCEPT
        yield from self._refusals_by_reset(packet)
        yield from self._refusals_by_icmp(family)

    def _drop_late_answer(self, packet: Packet, complete: bytes) -> bytes:
        """Return the end of a rule that drops a SYN-ACK which would leave with the server's own address.

        With `redispatch` the node forgets an unanswered SYN early, and then cannot translate its answer. The
        daemon enters the handshakes that it gives up into `abandoned`. The nftables dataplane also gives up
        by itself, and there conntrack finds the answer invalid. An invalid SYN-ACK that is in neither set may
        belong to another program, whose SYN has taken another way, so it passes.
        """
        self._declare_set("abandoned", packet.connection, MAX_CONNECTIONS)
        is_abandoned = self._is_in("abandoned", packet.connection)
        if self._options.in_ipvs:  # it forgets the SYN only when the client repeats it
            return is_abandoned + self._is_not_in("awaited", packet.client) + rule.DROP
        # The server will repeat its answer, so the handshake moves from `pending` to `abandoned`.
        is_pending = self._is_in("pending", packet.connection)
        abandon = is_pending + self._add_to("abandoned", packet.connection, ABANDONED_TIME)
        rules = [abandon, complete, is_abandoned + rule.DROP]
        return rule.has_bits(rule.STATE, rule.STATE_INVALID) + self._jump_to_new_chain("late", packet, rules)

    def _refusals_by_reset(self, packet: Packet) -> Iterator[bytes]:
        # A reset that answers a SYN has the sequence number 0 (RFC 9293, 3.10.7.1).
        is_refusal = packet.has_flags(RST | ACK) + load(rule.SEQUENCE) + rule.compare(bytes(4))
        for servers in self._servers(packet):
            is_observed = servers.match
            if servers.suffix == ANY_PORT:
                is_observed += self._is_in("served", packet.target)
            rules = [
                self._mark_waiting(packet.target, WAIT_TIME),
                *self._refusal_rules(packet, servers),
            ]
            jump = self._jump_to_new_chain(f"refuse{servers.suffix}", packet, rules)
            yield is_refusal + is_observed + jump

    def _refusals_by_icmp(self, family: Family) -> Iterator[bytes]:
        """Yield the rules for ICMP errors.

        Unlike a reset, an error does not renew the element that the SYN has put into `waiting`: in nft(8),
        the quoted fields have other types than that set's key.
        """
        protocol, kind = UNREACHABLE[family]
        is_icmp = rule.only(family) + rule.of_protocol(protocol)
        quoted = embedded_packet(is_icmp, rule.TRANSPORT_HEADER, ICMP_HEADER, family)
        is_error = quoted.match + load(ICMP_TYPE) + rule.compare(bytes([kind]))
        if family is Family.INET:
            is_error += load(ICMP_CODE) + rule.compare(bytes([NEEDS_FRAGMENTS]), equal=False)
        for servers in self._servers(quoted, BY_ICMP):
            # Let the error pass if the quoted segment is not a SYN. An error may quote too little to show the
            # flags; this rule then does not match, and the error counts as a refusal.
            pass_unless_syn = load(quoted.flags) + rule.mask(bytes([SYN])) + rule.compare(b"\0") + ACCEPT
            rules = [pass_unless_syn, *self._refusal_rules(quoted, servers)]
            jump = self._jump_to_new_chain(f"icmp_refuse{servers.suffix}", quoted, rules)
            yield is_error + servers.match + jump

    def _refusal_rules(self, packet: Packet, servers: _ServerSet) -> Iterator[bytes]:
        """Yield the rules that count a refusal and hold it back.

        A refusal counts only if a server has answered this client lately; otherwise the server may just deny
        that client.
        """
        yield self._add_to(f"{servers.prefix}refusing", packet.target, REFUSING_TIME)
        count = self._count(f"{servers.prefix}refused", packet.target)
        client = rule.DESTINATION[self._mode.server_family]
        yield self._is_known_client(client) + count
        if self._options.has_fullnat:
            # With source NAT the server cannot see who the client is, so every refusal counts.
            yield self._is_not_in("clients", (client,)) + rule.has_bits(rule.STATUS, rule.STATUS_SNAT) + count
        if self._options.redispatches:
            yield from self._hold_back(packet, servers)

    def _hold_back(self, packet: Packet, servers: _ServerSet) -> Iterator[bytes]:
        """Yield the rules that drop a refusal for HOLD_TIME.

        It passes at once if the server is released, the client is exempt, or the heartbeat is missing.
        """
        client = rule.DESTINATION[self._mode.server_family]
        prefix = servers.prefix
        released = self._full_name(f"{prefix}released{servers.suffix}")
        connection = packet.connection
        held = f"{prefix}held"
        passing = f"{prefix}passing"
        self._built.sets[released] = Set(servers.key)
        yield load(*servers.key) + rule.is_in(released) + ACCEPT
        exempt = f"{prefix}exempt_clients{DIGIT[self._mode.server_family]}"
        if exempt in self._built.sets:
            client_key = (client,) if prefix == BY_ICMP else packet.client
            yield load(*client_key) + rule.is_in(exempt) + ACCEPT
        yield LOAD_ZERO + rule.is_not_in("running") + ACCEPT
        # The first refusal of a connection enters it into both sets. Counted from then:
        #   until HOLD_TIME (1.5 s)   in `held` and `passing`: its refusals are dropped
        #   until PASS_TIME (8 s)     only in `passing`, which keeps it out of `held`: its refusals pass
        note = self._add_to(passing, connection, PASS_TIME) + self._add_to(held, connection, HOLD_TIME)
        yield self._is_not_in(passing, connection) + note
        yield self._is_in(held, connection) + rule.DROP

    def _servers(self, packet: Packet, prefix: str = BY_RESET) -> Iterator[_ServerSet]:
        """Declare and yield the sets of the observed servers."""
        for suffix in sorted(self._names):
            name = self._full_name(f"{prefix}servers{suffix}")
            # A target begins with the address and ends with the port. DR and TUN have the VIP in between.
            fields = packet.target[:1] if suffix == ANY_PORT else (packet.target[0], packet.target[-1])
            self._built.sets.setdefault(name, Set(fields))
            self._built.elements[name] = self._names[suffix]
            yield _ServerSet(prefix, suffix, load(*fields) + rule.is_in(name), fields)

    def _complete_handshake(self, packet: Packet) -> Iterator[bytes]:
        """Yield the parts of one rule, which completes a pending handshake."""
        target = packet.target
        yield self._is_in("pending", packet.connection)
        yield load(*packet.connection) + rule.delete_from(self._full_name("pending"))
        yield self._count("completed", target)
        yield self._end_waiting(target)
        # `completed` cannot serve as the set of served targets, because a lookup in it would raise its
        # counter.
        if ANY_PORT in self._names:
            yield self._add_to("served", target, COUNT_TIME)

    def _mark_waiting(self, target: tuple[Field, ...], seconds: float) -> bytes:
        waiting = self._declare_set("waiting", target, sweep_interval=SWEEP_INTERVAL)
        return load(*target) + rule.keep_in(waiting, seconds)

    def _end_waiting(self, target: tuple[Field, ...]) -> bytes:
        """Let the target's element of `waiting` expire after ANSWERED_TIME.

        The element is not deleted: a deleted element stays in its hash chain until the kernel's garbage
        collection, and each connection would add another one to the same chain.
        """
        # An element keeps the timeout with which it was added, and nft(8) cannot load a saved element that
        # expires later than its timeout. So add the element with the long time, and only then shorten it.
        return self._mark_waiting(target, WAIT_TIME) + self._mark_waiting(target, ANSWERED_TIME)

    def _note_known_client(self, client: Field) -> bytes:
        return load(client) + rule.keep_in(self._declare_set("clients", (client,), MAX_CLIENTS), CLIENT_TIME)

    def _is_known_client(self, client: Field) -> bytes:
        return load(client) + rule.is_in(self._declare_set("clients", (client,), MAX_CLIENTS))

    def _count(self, base_name: str, key: tuple[Field, ...]) -> bytes:
        return load(*key) + rule.count_in(self._declare_set(base_name, key), COUNT_TIME)

    def _add_to(self, base_name: str, key: tuple[Field, ...], seconds: float) -> bytes:
        return load(*key) + rule.keep_in(self._declare_set(base_name, key, MAX_CONNECTIONS), seconds)

    def _is_in(self, base_name: str, key: tuple[Field, ...]) -> bytes:
        return load(*key) + rule.is_in(self._full_name(base_name))

    def _is_not_in(self, base_name: str, key: tuple[Field, ...]) -> bytes:
        return load(*key) + rule.is_not_in(self._full_name(base_name))

    def _declare_set(
        self,
        base_name: str,
        key: tuple[Field, ...],
        size: int = objects.MAX_DYNAMIC_ELEMENTS,
        sweep_interval: float = 0,
    ) -> str:
        declared = Set(key, flags=EXPIRING, size=size, sweep_interval=sweep_interval)
        self._built.sets.setdefault(self._full_name(base_name), declared)
        return self._full_name(base_name)

    def _jump_to_new_chain(self, base_name: str, packet: Packet, rules: Iterable[bytes]) -> bytes:
        """Add a chain, and return the jump to it.

        Each rule repeats `packet.match`, because nft(8) needs it to tell which headers the rule reads.
        """
        self._built.chains[self._full_name(base_name)] = Chain(
            (*(packet.match + rest for rest in rules), ACCEPT)
        )
        return rule.jump(self._full_name(base_name))

    def _full_name(self, base_name: str) -> str:
        return f"{base_name}_{self._mode.name}"

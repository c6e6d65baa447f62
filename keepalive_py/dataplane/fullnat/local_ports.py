"""The local ports of TCP are used in turn, so that each returns as late as possible. Pure.

A real server that closes first keeps the port in TIME_WAIT for a minute, and may turn another client's SYN
away. Conntrack would prevent that only by keeping each closed connection as long.

    choose -> pool_…    writes a local address into the SYN
           -> attempts -> turn_… -> block_… -> take    writes the next port, and translates if that is free

- A port is a block and an offset in it. Their counts are coprime, so two counters run through all ports.
  nft(8) cannot load a rule that computes a port from one counter.
- The last bits of the local address and of the server's select the counters, so no reload restarts them.
- The kernel drops a SYN whose port is taken. So a set has the ports of the connections that are
  established or have just closed, and these are passed over.
- The table `keepalive_py` translates all that is left, with a free port that the kernel chooses: UDP, clients
  with privileged ports, and all SYNs while OFFSETS is empty.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping
from typing import Final

from keepalive_py.dataplane.fullnat.snat_table import NUMBER, pool_name
from keepalive_py.kernel.codecs import nft_expressions as rule
from keepalive_py.kernel.codecs.conntrack import Flow
from keepalive_py.kernel.codecs.nft_frame import KINDS, kind_of
from keepalive_py.kernel.codecs.nft_objects import (
    MEMBER,
    SET_DYNAMIC,
    SET_TIMEOUT,
    SLOT,
    Chain,
    Elements,
    Objects,
    Set,
)
from keepalive_py.kernel.codecs.nftables import DIGIT, LENGTH
from keepalive_py.kernel_resources import Hooks
from keepalive_py.net import Address, Family, Protocol, family_of
from keepalive_py.plan.table import ServiceKey
from keepalive_py.sessions.model import Session
from keepalive_py.sessions.port_usage import FIRST_PORT

OFFSETS: Final = "offsets"  # a map that `port_table` fills
BLOCK_SIZE: Final = 1024  # the first block has the privileged ports
BLOCK_COUNT, OFFSET_COUNT = 63, 1021
TURNS: Final = 16  # counters for each local address, and local addresses with counters of their own
MAX_ATTEMPTS: Final = 16
MAX_OPEN: Final = 1 << 24  # connections
REST_TIME: Final = 60  # s after a connection, for which a server with Linux keeps its port in TIME_WAIT
SWEEP_INTERVAL: Final = 10  # s
PORT: Final = struct.Struct(">H2x")
TCP: Final = rule.of_protocol(Protocol.TCP)


def offsets(start: int) -> Elements:
    return {NUMBER.pack(n): (((start + n) % OFFSET_COUNT).to_bytes(2), "") for n in range(OFFSET_COUNT)}


def open_prefix(family: Family) -> str:
    """The timeout completes the name of the set: see `keep_in`."""
    return f"open{DIGIT[family]}_"


def encode_open(flow: Flow | Session) -> bytes:
    return flow.local + PORT.pack(flow.local_port) + flow.server + PORT.pack(flow.server_port)


def table(pools: Mapping[ServiceKey, tuple[Address, ...]], idle_time: int, closing_time: int) -> Objects:
    """`pools` has the sorted local addresses of services. An established entry of conntrack lasts `idle_time`
    seconds without a packet, and a closing one at most `closing_time` (0: no less)."""
    pools = {key: pool for key, pool in pools.items() if key.protocol in (Protocol.TCP, None)}
    built = Objects()
    if not pools:
        return built
    local = {address for pool in set(pools.values()) for address in pool}
    choose = [TCP + rule.tcp_flags(rule.SYN, rule.SYN | rule.ACK, equal=False) + rule.ACCEPT]
    choose += [TCP + rule.load(rule.SOURCE_PORT) + rule.is_below(FIRST_PORT.to_bytes(2)) + rule.ACCEPT]
    attempt, take, follow, chosen = [], [], [], []
    rest = min(REST_TIME, idle_time)
    for family in Family:
        tcp, source = rule.only(family, Protocol.TCP), rule.SOURCE[family]
        names, opened = f"local{DIGIT[family]}", f"{open_prefix(family)}{idle_time}"
        own = [each for each in local if family_of(each) is family]
        built.sets[names], built.elements[names] = Set((source,)), {each.packed: MEMBER for each in own}
        built.sets[opened] = Set(
            rule.ENDS[family], flags=SET_DYNAMIC | SET_TIMEOUT, size=MAX_OPEN, sweep_interval=SWEEP_INTERVAL
        )
        if not own:
            continue
        has_address = tcp + rule.load(source) + rule.is_in(names)
        choose.append(has_address + rule.ACCEPT)  # a check from a local address
        chosen.append(has_address + rule.jump("attempts"))
        attempt.append(tcp + _add_turns(built, family, own))
        is_free = rule.load(*rule.ENDS[family]) + rule.is_not_in(opened)
        take.append(tcp + is_free + rule.translate_to_own_source(family))
        is_ours = rule.load(rule.LOCAL[family]) + rule.is_in(names)
        key = rule.load(rule.LOCAL[family], rule.LOCAL_PORT, rule.SERVER[family], rule.SERVER_PORT)
        ends = rule.tcp_flags(0, rule.FIN | rule.RST, equal=False)
        is_open = rule.lasts_longer(closing_time) if closing_time else b""
        follow += [
            tcp + ends + is_ours + key + rule.is_in(opened) + key + rule.keep_in(opened, rest) + rule.ACCEPT,
            tcp + is_open + is_ours + key + rule.keep_in(opened, idle_time),
        ]
    choose += _add_pools(built, pools)
    _add_blocks(built)
    built.chains["choose"] = Chain((*choose, *chosen), Hooks.LOCAL_PORT)
    built.chains["attempts"] = Chain((rule.jump("attempt"),) * MAX_ATTEMPTS)
    built.chains["attempt"], built.chains["take"] = Chain(tuple(attempt)), Chain(tuple(take))
    # Of the server's packets only the last one matters.
    is_reply = rule.load(rule.DIRECTION) + rule.compare(bytes([rule.REPLY]))
    others = (
        rule.lacks_bits(rule.STATUS, rule.STATUS_ASSURED) + rule.ACCEPT,
        is_reply + TCP + rule.tcp_flags(0, rule.FIN | rule.RST) + rule.ACCEPT,
    )
    built.chains["follow"] = Chain((*others, *follow), Hooks.OPEN_PORTS)
    return built


def _add_pools(built: Objects, pools: Mapping[ServiceKey, tuple[Address, ...]]) -> list[bytes]:
    """Return the rules that give a SYN its local address. It is a random one: addresses in turn would keep
    step with the servers in turn, so that each server met only some."""
    names = {pool: pool_name(pool) for pool in set(pools.values())}
    for pool, name in names.items():
        family = family_of(pool[0])
        built.sets[name] = Set((SLOT,), (rule.SOURCE[family],))
        built.elements[name] = {NUMBER.pack(slot): (each.packed, "") for slot, each in enumerate(pool)}
        choice = rule.next_number(len(pool), 0, is_random=True) + rule.look_up(name)
        built.chains[name] = Chain((rule.only(family) + choice + rule.write_source(family),))
    for key, pool in pools.items():
        kind = kind_of(key)
        built.elements.setdefault(f"services_{kind.name}", {})[kind.encode(key)] = names[pool], ""
    rules = []
    # The last match counts. As in `snat_table`, a port goes before a mark, and that before a whole address.
    for kind in sorted(KINDS.values(), key=lambda kind: (kind.with_port, kind.protocol is None)):
        if (name := f"services_{kind.name}") in built.elements:
            built.sets[name] = Set(kind.in_connection, has_verdicts=True)
            service = rule.load(*kind.in_connection) + rule.dispatch(name)
            rules.append(rule.only(kind.family, Protocol.TCP) + service)
    return rules


def _add_turns(built: Objects, family: Family, local: Iterable[Address]) -> bytes:
    """Add the chains with the counters, and return the expressions that select one."""
    name, size = f"turns{DIGIT[family]}", LENGTH[family]
    fields = rule.SOURCE[family], rule.DESTINATION[family]
    offset = rule.next_number(OFFSET_COUNT, 0) + rule.look_up(OFFSETS) + rule.WRITE_SOURCE_PORT
    counters = Chain((TCP + offset + rule.next_number(BLOCK_COUNT, 0) + rule.dispatch("blocks"),))
    built.sets[name], built.elements[name] = Set(fields, has_verdicts=True), {}
    for own in sorted({int(each) % TURNS for each in local}):
        for server in range(TURNS):
            built.chains[chain := f"turn{DIGIT[family]}_{own}_{server}"] = counters
            built.elements[name][own.to_bytes(size) + server.to_bytes(size)] = chain, ""
    registers = (rule.REGISTER, rule.REGISTER + size // 4)
    loads = (
        rule.load(field, register=register) + rule.mask((TURNS - 1).to_bytes(size), register=register)
        for field, register in zip(fields, registers, strict=True)
    )
    return b"".join(loads) + rule.dispatch(name)


def _add_blocks(built: Objects) -> None:
    built.sets[OFFSETS] = Set((SLOT,), (rule.SOURCE_PORT,), flags=SET_DYNAMIC)
    built.sets["blocks"], built.elements["blocks"] = Set((SLOT,), has_verdicts=True), {}
    for number in range(BLOCK_COUNT):
        first = (number + 1) * BLOCK_SIZE
        port = rule.load(rule.SOURCE_PORT) + rule.mask(b"\xff\xff", first.to_bytes(2))
        built.chains[f"block_{first}"] = Chain((TCP + port + rule.WRITE_SOURCE_PORT + rule.jump("take"),))
        built.elements["blocks"][NUMBER.pack(number)] = f"block_{first}", ""

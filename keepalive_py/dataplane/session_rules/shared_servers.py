"""Rules that give the replies of a shared real server the right virtual address. Pure.

A server is shared if several services use the same address and port of it.

A client may use the same source port for connections to two virtual addresses, and both can reach the same
server. Conntrack keeps the two apart by their local addresses and ports. But IPVS finds the connection of a
reply by server and client alone, and takes the newer one. That causes two faults, which the rules correct:

- IPVS may give a reply the wrong virtual address as its source. So after IPVS, each reply gets its source
  from conntrack again.
- IPVS may apply a FIN or RST to the wrong connection. The set `open` has the server and client of each
  connection, and the set `ambiguous` has the pairs with more than one connection. A FIN or RST of an
  ambiguous pair gets its source before IPVS, so IPVS does not recognize it. IPVS then learns of the end from
  the client's FIN.

The module `wanted` calls `find` and `table`. `find` has to read the whole configuration, so the module
`component` keeps a cheaper estimate (`count_uses`, `follow_uses`) of whether a change of pools can matter.

A rule is a byte string of nf_tables expressions, which `+` joins. It stops at the first test that fails.
`load` fetches the key for the next operation on a set, and `keep_in` adds that key for so many seconds.
`set_source` gives a reply the virtual address and port from its conntrack entry.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from typing import Final

from keepalive_py.config.keywords.forwarding import TRANSLATED
from keepalive_py.config.model import Config, Forwarding, VirtualServer
from keepalive_py.config.pool_change import PoolChange
from keepalive_py.kernel.codecs import nft_expressions as rule
from keepalive_py.kernel.codecs import nft_objects as objects
from keepalive_py.kernel.codecs.nft_frame import has_port
from keepalive_py.kernel.codecs.nft_objects import MEMBER, Chain, Objects, Set
from keepalive_py.kernel.codecs.nftables import DIGIT
from keepalive_py.kernel_resources import Hooks
from keepalive_py.net import Address, Family, Protocol, family_of
from keepalive_py.plan.table import ServiceKey

MAX_CONNECTIONS: Final = 1 << 24
SWEEP_INTERVAL: Final = 10  # s


def find(services: Iterable[tuple[VirtualServer, Collection[ServiceKey]]]) -> set[Address]:
    """Return the FULLNAT servers at which one port is reached by several virtual addresses or ports."""
    # For each server: the first service that uses each (protocol, port) of it. Port 0 stands for all ports.
    users: dict[Address, dict[tuple[int, int], ServiceKey]] = {}
    fullnat: set[Address] = set()
    shared: set[Address] = set()
    for vs, keys in services:
        for server in (*vs.real_servers, vs.sorry_server):
            if server is None or server.forwarding not in TRANSLATED:
                continue
            address = server.endpoint.address
            port = server.endpoint.port
            ports = users.setdefault(address, {})
            if server.forwarding is Forwarding.FNAT:
                fullnat.add(address)
            for key in keys:
                # A service by firewall mark, or for all ports, has many virtual endpoints by itself. But a
                # server with port 0 keeps the ports apart, because each packet retains its port.
                has_many_endpoints = key.endpoint is None or (port and not has_port(key))
                if has_many_endpoints:
                    shared.add(address)
                    break
                first_user = ports.setdefault((vs.protocol, port), key)
                if first_user != key:
                    shared.add(address)
                    break
    for address, ports in users.items():
        if len(ports) > 1 and any(port == 0 for _, port in ports):  # port 0 overlaps with the other ports
            shared.add(address)
    return shared & fullnat


def count_uses(config: Config) -> Counter[bytes]:
    """Count the services at each server's address. A count above 1 means that the server may be shared.

    A virtual server that is a group, a firewall mark, or for all ports counts as 2, because it alone can
    reach a server through several virtual addresses or ports.
    """
    uses = Counter[bytes]()
    for vs in config.virtual_servers:
        is_single = vs.endpoint is not None and vs.endpoint.port != 0
        for server in (*vs.real_servers, vs.sorry_server):
            if server is not None:
                uses[server.endpoint.address.packed] += 1 if is_single else 2
    return uses


def follow_uses(uses: Counter[bytes], change: PoolChange) -> set[bytes]:
    """Update `uses` for a change of pools.

    Return the addresses of the changed virtual servers' real servers that may be shared before or after the
    change.
    """
    before = count_uses(change.before)  # `before` and `after` have only the changed virtual servers
    after = count_uses(change.after)
    candidates = set()
    for address in before.keys() | after.keys():
        former = uses.pop(address, 0)
        present = former - before[address] + after[address]
        if present:
            uses[address] = present
        if max(former, present) > 1:
            candidates.add(address)
    return candidates


def table(servers: Collection[Address], timeout: int) -> Objects:
    """Return the table for these shared servers. `timeout` is the TCP idle timeout of IPVS, in seconds."""
    built = Objects()
    is_reply = rule.load(rule.DIRECTION) + rule.compare(bytes([rule.REPLY]))
    before_ipvs = []
    after_ipvs = []
    resets = []
    for family in sorted(set(map(family_of, servers))):
        tcp = rule.only(family, Protocol.TCP)
        server_set = _add_sets(built, family, servers)
        built.chains[f"reply{DIGIT[family]}"] = Chain(tuple(_follow_reply(family, timeout)))
        is_shared = rule.load(rule.SERVER[family]) + rule.is_in(server_set)
        before_ipvs.append(is_reply + tcp + is_shared + rule.jump(f"reply{DIGIT[family]}"))
        for protocol in (Protocol.TCP, Protocol.UDP):
            restore = rule.set_source(family, protocol) + rule.ACCEPT
            after_ipvs.append(is_reply + rule.only(family, protocol) + is_shared + restore)
        # A client's reset also ends a connection. `open` has the ends as a reply has them, so swap them.
        source, source_port, destination, destination_port = rule.ENDS[family]
        as_in_reply = rule.load(destination, destination_port, source, source_port)
        forget = as_in_reply + rule.delete_from(f"open{DIGIT[family]}")
        resets.append(tcp + rule.tcp_flags(rule.RST, among=rule.RST) + forget)
    built.chains["forward_before"] = Chain(tuple(before_ipvs), Hooks.SHARED_FORWARD)
    built.chains["forward_after"] = Chain(tuple(after_ipvs), Hooks.RESTORE)
    built.chains["input_before"] = Chain(tuple(before_ipvs), Hooks.SHARED_IN)
    built.chains["input_after"] = Chain(tuple(after_ipvs), Hooks.RESTORE_IN)
    built.chains["client_resets"] = Chain(tuple(resets), Hooks.CLIENT_RESETS)
    return built


def _add_sets(built: Objects, family: Family, servers: Collection[Address]) -> str:
    """Add the sets `servers`, `open` and `ambiguous` of a family, and return the name of the first."""
    name = f"servers{DIGIT[family]}"
    built.sets[name] = Set((rule.SOURCE[family],))
    built.elements[name] = {server.packed: MEMBER for server in servers if family_of(server) is family}
    flags = objects.SET_DYNAMIC | objects.SET_TIMEOUT
    for word in ("open", "ambiguous"):
        built.sets[word + DIGIT[family]] = Set(
            rule.ENDS[family], flags=flags, size=MAX_CONNECTIONS, sweep_interval=SWEEP_INTERVAL
        )
    return name


def _follow_reply(family: Family, timeout: int) -> Iterator[bytes]:
    """Yield the rules that maintain the sets `open` and `ambiguous` from the server's replies."""
    tcp = rule.only(family, Protocol.TCP)
    ends = rule.load(*rule.ENDS[family])  # the packet's addresses and ports
    opened = f"open{DIGIT[family]}"
    ambiguous = f"ambiguous{DIGIT[family]}"
    is_open = ends + rule.is_in(opened)
    is_ambiguous = ends + rule.is_in(ambiguous)
    keep_open = ends + rule.keep_in(opened, timeout)
    keep_ambiguous = ends + rule.keep_in(ambiguous, timeout)
    begins = rule.tcp_flags(rule.SYN, among=rule.SYN)
    closes = rule.tcp_flags(0, among=rule.FIN | rule.RST, equal=False)  # either flag is set
    yield tcp + begins + is_open + keep_ambiguous  # a second connection with the same ends
    yield tcp + begins + keep_open + rule.ACCEPT
    yield tcp + closes + is_ambiguous + rule.set_source(family, Protocol.TCP) + rule.ACCEPT
    yield tcp + closes + ends + rule.delete_from(opened) + rule.ACCEPT
    # Any other reply renews the timeouts.
    yield tcp + is_ambiguous + keep_ambiguous + keep_open + rule.ACCEPT
    yield tcp + is_open + keep_open

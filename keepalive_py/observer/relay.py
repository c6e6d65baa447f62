"""Takes checks and probes to the virtual address of a DR or TUN server.

A socket connects to the server's own address, with a mark that stands for a path. So routing, conntrack and
the firewall see an ordinary check, and the node may or may not have the virtual address. The relay gets each
packet from a queue as it leaves, and each answer as it arrives, and changes the address.

The kernel finds the neighbour by the destination in the packet, unless the route names it. That of a raw
socket does, so a packet of DR is sent once more from there. A rule at the egress hook could do without, but
it names an interface, and a saved ruleset with it fails where that is missing.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
import time
from collections.abc import Collection, Iterator
from ipaddress import ip_address
from typing import Final

from keepalive_py.component import Component
from keepalive_py.config.keywords.clients import DIRECT, ServicePath, path_to, relayed_checks
from keepalive_py.config.model import Config, RealServer
from keepalive_py.dataplane import DPVS, IPVS
from keepalive_py.dataplane.capabilities import RELAYED_CHECKS, RELAYED_PROBES, Capabilities
from keepalive_py.dataplane.table_keeper import KeptTable, TableKeeper
from keepalive_py.errors import KeepaliveError
from keepalive_py.health.messages.names import vs_name
from keepalive_py.kernel.codecs import nft_expressions as rule
from keepalive_py.kernel.codecs import nft_objects as objects
from keepalive_py.kernel.codecs.nft_objects import MEMBER, Chain, Objects, Set
from keepalive_py.kernel.codecs.nftables import DIGIT
from keepalive_py.kernel.packet_queue import PacketQueue, Queued
from keepalive_py.kernel_resources import PREROUTING, PROBE_MARK, RELAY_TABLE, RESENT_MARK, Hooks
from keepalive_py.net import Address, Family, Protocol, family_of
from keepalive_py.observer.relay_flows import FLOW_TIME, Flows, Segment, on_the_wire
from keepalive_py.problem import Problem
from keepalive_py.system.conditions import Condition

__all__ = ["Relay"]

FAILURE: Final = Problem(
    "check_not_via_service",
    "checks and probes cannot reach the virtual address of DR and TUN servers; checks go to their own",
    remedy="load the kernel modules nft_queue and nfnetlink_queue, and grant CAP_NET_RAW",
)


class Relay(Component):
    """The component. `dataplane` is the name of the dataplane."""

    name = "relay"

    def __init__(self, dataplane: str, capabilities: Capabilities, keeper: TableKeeper) -> None:
        self._capabilities = capabilities
        self._is_active = dataplane in (IPVS, DPVS)
        self._condition, self._gaps = Condition(), Condition()
        self._paths: dict[int, ServicePath] = {}  # of checks, by their mark
        self._probes: dict[bytes, ServicePath] = {}  # by their server and our port
        self._flows = Flows()
        self._opened = contextlib.ExitStack()
        self._queue: PacketQueue | None = None
        self._table = KeptTable(keeper, RELAY_TABLE, self._condition)
        self._senders: dict[int, socket.socket] = {}
        self._families: set[Family] = set()
        self._is_apart = False

    async def prepare(self, config: Config) -> None:
        """The checks of both configurations run during a reload."""
        await self._follow(config, self._paths)

    async def configure(self, config: Config) -> None:
        await self._follow(config, {})

    async def _follow(self, config: Config, former: dict[int, ServicePath]) -> None:
        paths, families, gaps = dict(former), set(self._families if former else ()), []
        for vs in config.virtual_servers:
            for rs in vs.real_servers if vs.observe_clients or vs.check_via_service else ():
                if rs.forwarding in DIRECT:
                    families.add(rs.endpoint.family)
            for path, obstacle in relayed_checks(vs, config):
                if path is not None and paths.setdefault(path.mark, path) != path:
                    obstacle = f"its mark is also that of {paths[path.mark].virtual}"
                if obstacle:
                    what = "a check does not travel as the packets of clients do"
                    remedy = "give this virtual server `check_via_service off`"
                    gaps.append(Problem(FAILURE.kind, what, vs_name(vs), obstacle, remedy))
        self._gaps.set(dict.fromkeys(gaps))
        self._paths, self._families = paths, families
        self._is_apart = config.global_defs.net_namespace_ipvs is not None
        is_impossible = any(map(self._capabilities.lack, (RELAYED_CHECKS, RELAYED_PROBES)))
        if families and self._is_active and not is_impossible:
            await self._condition.keep(self._keep, FAILURE)
        else:
            await self.close(keep_table=False)

    async def close(self, *, keep_table: bool) -> None:
        await self._condition.end()
        self._queue, self._senders = None, {}
        with self._opened:
            await self._table.close(keep_table=False)

    @contextlib.contextmanager
    def carrying(self, probe: socket.socket, virtual: Address, rs: RealServer) -> Iterator[None]:
        """Take the connection of a bound socket to a virtual address. Raises KeepaliveError, OSError."""
        if self._queue is None or self._condition.problems or self._is_apart:
            raise KeepaliveError("probes cannot reach the virtual address of a DR or TUN server")
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, PROBE_MARK)
        name = rs.endpoint.address.packed + probe.getsockname()[1].to_bytes(2)
        self._probes[name] = path_to(virtual, rs)
        try:
            yield
        finally:
            self._probes.pop(name, None)

    async def _keep(self) -> None:
        loop = asyncio.get_running_loop()
        if self._queue is None:
            self._queue = queue = self._opened.enter_context(contextlib.closing(PacketQueue()))
            loop.add_reader(queue.fileno(), queue.serve, self._relay)
            self._opened.callback(loop.remove_reader, queue.fileno())
        for family in self._families - self._senders.keys():
            sender = socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_RAW)
            self._opened.enter_context(sender).setsockopt(socket.SOL_SOCKET, socket.SO_MARK, RESENT_MARK)
            self._senders[family] = sender
        await self._table.write(
            _table((PROBE_MARK, RESENT_MARK, *self._paths), self._families, self._queue.number)
        )

    def _relay(self, queued: Queued) -> bytes | None:
        """Return the packet that goes on, or None."""
        segment = Segment.decode(queued.packet)
        self._flows.expire(time.monotonic())
        if queued.hook == PREROUTING:
            return self._flows.restore(segment) or queued.packet
        new = self._paths.get(queued.mark)
        if queued.mark == PROBE_MARK:
            new = self._probes.get(segment.destination + segment.body[:2])
        path = self._flows.path_of(segment, new)
        if path is None:
            return queued.packet
        if path.tunnel is not None or queued.mark == RESENT_MARK:
            return on_the_wire(segment, path)
        server = ip_address(segment.destination)
        with contextlib.suppress(OSError):  # TCP repeats it
            self._senders[family_of(server)].sendto(queued.packet, (str(server), 0))
        return None


def _table(marks: Collection[int], families: Collection[Family], number: int) -> Objects:
    built = Objects(sets={"marks": Set((rule.MARK,))})
    built.elements["marks"] = {struct.pack("=I", mark): MEMBER for mark in marks}
    arrive, leave = [], []
    for family in sorted(families):
        source, source_port, destination, port = rule.ENDS[family]
        name, tcp = f"asking{DIGIT[family]}", rule.only(family, Protocol.TCP)
        built.sets[name] = Set((source, source_port, port), flags=objects.SET_DYNAMIC | objects.SET_TIMEOUT)
        note = rule.load(source, source_port, port) + rule.keep_in(name, FLOW_TIME)
        leave.append(tcp + rule.load(rule.MARK) + rule.is_in("marks") + note + rule.queue_to(number))
        arrive.append(
            tcp + rule.load(destination, port, source_port) + rule.is_in(name) + rule.queue_to(number)
        )
    built.chains = {
        "arrive": Chain(tuple(arrive), Hooks.RELAY_ANSWER),
        "leave": Chain(tuple(leave), Hooks.RELAY_REQUEST),
    }
    return built

"""Send the adverts of all masters, and pass received adverts to the virtual router that they are for.

A `Port` is one virtual router with its timer and sockets. An `Endpoint` identifies the sockets that routers
with the same interface, protocol and destination share. A port's `reader` validates received adverts, and
its `writer` encodes those to send. The `Transport` owns the sockets, and caches accepted packets.

A received packet takes one of two paths:

    new packet:             _on_packet -> _read_advert -> _on_accepted -> the router's state machine
    same as a cached one:   _on_repeated -> only postpones the backup's timer, or else _on_accepted

An advert is *foreign* if it has our VRID but none of our addresses: another cluster uses the same VRID.
"""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Final, NamedTuple

from keepalive_py.config.blocks.vrrp.addresses import advert_capacity
from keepalive_py.errors import WireError
from keepalive_py.net import Address, Family
from keepalive_py.system import clocks, log
from keepalive_py.system.log import LogOnce
from keepalive_py.vrrp import messages
from keepalive_py.vrrp.actions import InterfaceState, Link
from keepalive_py.vrrp.adverts.sockets import Endpoint, OpenSocket
from keepalive_py.vrrp.adverts.transport import AdvertWriter, Transport
from keepalive_py.vrrp.protocol.checks import Packet
from keepalive_py.vrrp.protocol.settings import Authentication, RouterSettings
from keepalive_py.vrrp.protocol.states import RefusedAdvert, RouterState
from keepalive_py.vrrp.routers.port import Port
from keepalive_py.wire.vrrp import AH_LENGTH, PROTOCOL_AH, PROTOCOL_VRRP, decode
from keepalive_py.wire.vrrp_hmac import TRAILER_LENGTH

__all__ = ["AdvertExchange"]

MANY_ROUTERS: Final = 32  # from this number on one endpoint, adverts are read in batches
BATCH_INTERVAL_SHARE: Final = 0.02  # the time between two batches, as a fraction of the advert interval
DEFAULT_MTU: Final = 1500  # for unicast without an interface
MAX_TIMER_DELAY: Final = 0.005  # s; a timer that fires later than this reads all sockets first
LOG_INTERVAL: Final = 60.0  # s between equal log lines about adverts of one instance


class Accepted(NamedTuple):
    """An advert that passed all checks."""

    port: Port
    priority: int
    source: Address
    interval: float


class AdvertExchange:
    """Connects the virtual routers with their sockets.

    `notify` sends messages to the main process.
    """

    def __init__(
        self, interfaces: InterfaceState, notify: Callable[[object], None], open_socket: OpenSocket
    ) -> None:
        self.logs_unknown_routers = True
        self.errors: Counter[str] = Counter()  # the refused adverts of all routers by kind, for SNMP
        self._interfaces = interfaces
        self._notify = notify
        self._transport = Transport(self._on_packet, self._on_repeated, open_socket)
        self._by_endpoint: dict[Endpoint, dict[int, list[Port]]] = {}  # the inner key is the VRID
        self._logged = LogOnce(LOG_INTERVAL)

    def open_sockets(self, ports: Iterable[Port]) -> None:
        """Open the sockets that these routers need, and close all others.

        If a socket cannot be opened, the reason is left in `Port.socket_problem`, which puts the router into
        FAULT.
        """
        self._by_endpoint = {}
        for port in ports:
            self._open(port)
        self._transport.keep(set(self._by_endpoint))
        for endpoint, routers in self._by_endpoint.items():
            interval = min(
                port.router.settings.advert_interval
                for ports_of_vrid in routers.values()
                for port in ports_of_vrid
            )
            batch_interval = interval * BATCH_INTERVAL_SHARE if len(routers) >= MANY_ROUTERS else 0.0
            self._transport.set_pace(endpoint, batch_interval)

    def read_before_timer(self, state: RouterState, late: float) -> None:
        """Read pending adverts before a router in `state` handles its timer, `late` seconds overdue.

        Otherwise the router would act on outdated knowledge in two cases:

        - A backup whose timer is late could take over, although the master's advert is waiting in the socket.
        - A master whose socket is read in batches could advertise, although the advert of a better master is
          waiting.
        """
        is_master = state is RouterState.MASTER
        if is_master or late > MAX_TIMER_DELAY:
            # A master reads only the sockets that wait for their next batch. A late backup reads all.
            self._transport.read_all(only_waiting=is_master)

    def send(self, port: Port, priority: int) -> None:
        if port.sender is None or port.writer is None:  # its interface, source address or socket is missing
            return
        # The sequence number must also exceed the last one received, which may be from the previous master.
        port.sequence = port.writer.next_sequence(max(port.sequence, port.reader.sequence))
        port.send_errors = self._transport.send(port.sender, port.writer, priority, port.sequence)
        was_sent_to_any = len(port.send_errors) < len(port.writer.destinations)
        if was_sent_to_any:
            port.router.statistics.advert_sent += 1
            port.router.statistics.pri_zero_sent += priority == 0

    def _open(self, port: Port) -> None:
        """Give a port its advert writer and its sockets, or none while its interface or source is missing."""
        settings = port.router.settings
        port.socket_problem = ""
        interface = self._interfaces.transmit_interface(port.instance)
        link = self._interfaces.link(interface) if interface else None
        source = settings.source or self._interfaces.source_address(settings.interface, settings.family)
        if (interface and link is None) or source is None:
            port.endpoint = port.writer = port.sender = None
            return
        if source != port.router.source or port.writer is None:
            port.router.source = source
            port.writer = AdvertWriter(_fit_addresses(settings, link), source)
            port.writer.uses_old_checksum = port.reader.uses_old_checksum
            port.reader.settings = port.writer.settings  # expect only the addresses that fit into an advert
        # Routers with equal endpoints share their sockets. With IPv4 multicast no socket is bound to the
        # source address, so the source is left out of the endpoint.
        needs_source = settings.group is None or settings.family is Family.INET6
        endpoint = Endpoint(
            interface=interface,
            index=link.index if link is not None else 0,
            family=settings.family,
            protocol=PROTOCOL_AH if settings.authentication is Authentication.AH else PROTOCOL_VRRP,
            group=settings.group,
            source=source if needs_source else None,
        )
        port.socket_problem = self._transport.open(endpoint)
        port.endpoint = endpoint
        port.sender = self._transport.sender(endpoint)
        self._by_endpoint.setdefault(endpoint, {}).setdefault(settings.virtual_router_id, []).append(port)

    def _on_packet(self, endpoint: Endpoint, router_id: int, packet: Packet, now: float) -> Accepted | None:
        """Handle a received packet.

        Return the advert if the transport may cache it: identical packets then skip the checks, and go to
        `_on_repeated`.
        """
        ports = self._by_endpoint.get(endpoint, {}).get(router_id)
        if ports is None:
            # The socket of a VMAC also gets the adverts for the other routers of its interface.
            is_known = any(router_id in routers for routers in self._by_endpoint.values())
            self.errors["vrid_err"] += not is_known
            if self.logs_unknown_routers and self._logged.is_new((router_id, packet.source)):
                text = f"Unknown VRID {router_id} in advert from {packet.source} on {endpoint.interface}"
                log.info(text, peer=str(packet.source), interface=endpoint.interface)
            return None
        if len(ports) == 1:
            port = ports[0]
        else:  # several routers share the VRID
            port = max(ports, key=lambda candidate: _match_with_router(candidate, packet))
        if port.router.state in (RouterState.FAULT, RouterState.INIT):
            start = AH_LENGTH if endpoint.protocol == PROTOCOL_AH else 0
            _record_other_master(port, packet.content[start:], now)
            return None
        accepted = self._read_advert(port, packet)
        if accepted is not None:
            self._on_accepted(accepted, now)
        settings = port.router.settings
        has_sequence = settings.authentication is Authentication.AH or settings.hmac is not None
        # Adverts with a sequence number never repeat. Foreign ones must pass `_read_advert` each time, which
        # records that their cluster is still there. So neither kind is cached.
        if has_sequence or port.foreign_advert.get("address") == str(packet.source):
            return None
        return accepted

    def _on_repeated(self, advert: Accepted, now: float) -> bool:
        """Handle a packet equal to one that was accepted before.

        Return True if only a timer had to move, so that the event loop has nothing else to do.
        """
        port = advert.port
        # If `on_repeated_advert` returns True, it has counted the advert and moved the backup's deadline.
        if port.last_advert is advert and port.router.as_backup.on_repeated_advert(now):
            port.postpone_timer()
            return True
        self._on_accepted(advert, now)
        return False

    def _on_accepted(self, advert: Accepted, now: float) -> None:
        router = advert.port.router
        advert.port.last_advert = advert
        if router.state is RouterState.BACKUP or router.state is RouterState.MASTER:
            router.on_advert(advert.priority, advert.source, advert.interval, now)
            advert.port.schedule()  # the router may now need its timer earlier
        elif advert.priority:  # a cached advert in FAULT or INIT: only record that a master exists
            advert.port.heard_until = now + advert.port.master_timeout(advert.interval)

    def _read_advert(self, port: Port, packet: Packet) -> Accepted | None:
        """Validate a packet, and return its advert, or None if it is refused.

        Also record a foreign advert, log the reader's notes, and adopt the peer's form of checksum.
        """
        router = port.router
        try:
            advert = port.reader.read(packet, time.time())
        except RefusedAdvert as refused:
            self._report_refusal(port, packet, refused)
            return None

        own_addresses = router.settings.addresses
        is_foreign = own_addresses and advert.addresses and set(own_addresses).isdisjoint(advert.addresses)
        if is_foreign:
            port.foreign_advert = {
                "address": str(packet.source),
                "virtual_address": str(advert.addresses[0]),
                "at": round(clocks.now(), 3),
            }
        elif port.foreign_advert.get("address") == str(packet.source):
            port.foreign_advert = {}  # this sender is no longer foreign

        for note in port.reader.notes:
            if self._logged.is_new((router.settings.name, note)):
                router.host.log(router, note)

        # The reader has detected a peer with the checksum of old keepalived releases, so send that form too.
        # A new writer is needed because the old one has cached its encoded adverts.
        if port.writer is not None and port.reader.uses_old_checksum != port.writer.uses_old_checksum:
            port.writer = AdvertWriter(port.writer.settings, port.writer.source)
            port.writer.uses_old_checksum = port.reader.uses_old_checksum
        interval = advert.interval / (1 if advert.version == 2 else 100)  # version 3 has centiseconds
        return Accepted(port, advert.priority, packet.source, interval)

    def _report_refusal(self, port: Port, packet: Packet, refused: RefusedAdvert) -> None:
        """Count a refused advert, keep it for the status, log it, and tell the main process.

        A backup ignores refused adverts and takes over, which can make two masters.
        """
        router = port.router
        self.errors[refused.error] += 1
        port.last_error = refused.error
        if refused.counter:  # only some kinds of error also have a counter for each router
            counters = router.statistics
            setattr(counters, refused.counter, getattr(counters, refused.counter) + 1)
        port.refused_monotonic = clocks.monotonic()
        _, has_our_address = _match_with_router(port, packet)
        source = str(packet.source)
        reason = str(refused)
        port.refused = {
            "address": source,
            "reason": reason,
            "at": round(clocks.now(), 3),
            "has_our_address": has_our_address,
        }
        name = router.settings.name
        if self._logged.is_new((name, reason)):
            router.host.log(router, reason)
            is_master = router.state is RouterState.MASTER
            self._notify(messages.AdvertRefused(name, source, reason, is_master, refused.error))


def _record_other_master(port: Port, content: bytes, now: float) -> None:
    """For a router in FAULT or INIT, only record whether another node advertises its addresses.

    `heard_until` is the time until which that node counts as a living master.
    """
    own_addresses = port.router.settings.addresses
    with contextlib.suppress(WireError):
        advert = decode(content, 4 if port.router.settings.family is Family.INET else 6)
        if advert.priority == 0:  # the sender gives up the role of master
            return
        is_foreign = own_addresses and set(own_addresses).isdisjoint(advert.addresses)
        if not is_foreign:
            interval = advert.interval / (1 if advert.version == 2 else 100)  # version 3 has centiseconds
            port.heard_until = now + port.master_timeout(interval)
            port.has_heard_master = True


def _match_with_router(port: Port, packet: Packet) -> tuple[bool, bool]:
    """Return whether a packet is from a peer of the router, and whether it has one of its addresses.

    As a sort key, the pair ranks the routers that share a VRID: the peer counts first, then the address.
    """
    settings = port.router.settings
    is_from_peer = any(peer.address == packet.source for peer in settings.peers)
    has_our_address = any(address.packed in packet.content for address in settings.addresses)
    return is_from_peer, has_our_address


def _fit_addresses(settings: RouterSettings, link: Link | None) -> RouterSettings:
    """Return the settings with only as many addresses as fit into one advert on this link.

    This affects only the adverts: a master still sets all its addresses.
    """
    authentication = AH_LENGTH if settings.authentication is Authentication.AH else 0
    if settings.hmac is not None and settings.hmac.signs:
        authentication = TRAILER_LENGTH
    mtu = DEFAULT_MTU if link is None else link.mtu
    capacity = advert_capacity(settings.family, settings.version, mtu, authentication)
    if len(settings.addresses) <= capacity:
        return settings
    return replace(settings, addresses=settings.addresses[:capacity])

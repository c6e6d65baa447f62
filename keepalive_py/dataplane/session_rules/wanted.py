"""Decides which tables of this package a configuration needs, and builds them for `writer`. Pure.

`Needs` first sorts the services by what they need. `Needs.tables` then gives these lists to the modules that
build the nf_tables tables, each as an `Objects`:

    TIMEOUTS       the conntrack timeouts of the services
    STRAY          keeps invalid TCP segments from ending a connection
    FLUSH_GUARD    keeps a reload of the firewall from ending connections
    SHARED         handles the replies of a real server that several services have
    LOCAL          handles packets for a local address that belong to no connection
    SYN_PROXY      answers with SYN cookies above a rate

A `ServiceKey` names a service in the kernel: by protocol, address and port, or by firewall mark. A virtual
server with a group can have several. The *local addresses* are the sources that FULLNAT uses towards the real
servers. `in_ipvs` is true with the IPVS dataplane, and false with the nftables dataplane.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from typing import Final

from keepalive_py.config.blocks.session_replication import session_replication_of
from keepalive_py.config.keywords.forwarding import TRANSLATED
from keepalive_py.config.model import Config, Forwarding, LvsTimeouts, VirtualServer
from keepalive_py.dataplane.session_rules import (
    flush_guard,
    shared_servers,
    stray_segments,
    syn_proxy,
    syn_timeouts,
    timeouts,
    unknown_packets,
)
from keepalive_py.kernel.codecs.nft_frame import has_port
from keepalive_py.kernel.codecs.nft_objects import Objects, Timeouts
from keepalive_py.kernel_resources import FLUSH_GUARD, LOCAL, SHARED, STRAY, SYN_PROXY, TIMEOUTS
from keepalive_py.net import Address, Endpoint, Family, Protocol, family_of
from keepalive_py.plan.desired import local_addresses, slots
from keepalive_py.plan.fwmarks import FwmarkAllocation
from keepalive_py.plan.table import ServiceKey

UDP_TIMEOUT: Final = 300  # s, the default of IPVS


def udp_timeout(config: Config, ipvs_timeouts: LvsTimeouts | None) -> int:
    return (ipvs_timeouts or config.global_defs.lvs_timeouts or LvsTimeouts()).udp or UDP_TIMEOUT


def policies(
    config: Config, ipvs_timeouts: LvsTimeouts | None, tcp_settings: dict[int, int]
) -> tuple[Timeouts, Timeouts]:
    """Return the conntrack timeouts for TCP and for UDP.

    `ipvs_timeouts` is None with the nftables dataplane. There `lvs_timeouts` is written to the kernel's
    settings, so `tcp_settings` already includes it.
    """
    return timeouts.for_tcp(ipvs_timeouts, tcp_settings), timeouts.for_udp(udp_timeout(config, ipvs_timeouts))


class Needs:
    """The services and addresses of a configuration, sorted by the rules that they need.

    `marks` are the firewall marks of its groups."""

    def __init__(self, config: Config, marks: FwmarkAllocation, *, in_ipvs: bool) -> None:
        self._config = config
        self._in_ipvs = in_ipvs
        self.translated: list[ServiceKey] = []  # FULLNAT, and every service of the nftables dataplane
        self.direct: list[ServiceKey] = []  # only DR or TUN
        self.redispatched: set[ServiceKey] = set()  # with nftables: short SYN timeouts for `redispatch`
        self.proxied: list[ServiceKey] = []  # behind the SYN proxy
        self.not_proxied: list[ServiceKey] = []  # in spite of `syn_proxy`
        self.local: set[Address] = set()  # the local addresses of FULLNAT
        self.routed: set[Address] = set()  # those of them that are on no interface
        self.nat_servers: set[Endpoint] = set()  # of plain NAT with nftables
        self.persistent: dict[ServiceKey, int] = {}  # with their `persistence_timeout`
        self._by_ipvs_nat: list[ServiceKey] = []  # plain NAT in IPVS, for TCP or by firewall mark
        self._mixed: set[ServiceKey] = set()  # FULLNAT beside DR or TUN
        # The local addresses of each FULLNAT service, and of each `local_address_group`.
        self._local_by_service: dict[ServiceKey, tuple[Address, ...]] = {}
        self._local_by_group: dict[str | None, dict[Family, tuple[Address, ...]]] = {}
        services = [
            (vs, [slot.service.key for slot in slots(vs, config, marks)]) for vs in config.virtual_servers
        ]
        for vs, keys in services:
            self._add(vs, keys)
        if any(not has_port(key) for key in self.proxied):
            self._exclude_whole_addresses(key for _, keys in services for key in keys)
        # The FULLNAT servers at which one port is reached through several virtual addresses or ports.
        self.shared = shared_servers.find(services) if in_ipvs and self.translated else set()

    def _add(self, vs: VirtualServer, keys: list[ServiceKey]) -> None:
        """Sort the services `keys` of one virtual server. A key by firewall mark has the protocol None."""
        methods = vs.methods
        is_fullnat = vs.has_fullnat
        self._add_by_forwarding(keys, methods, is_fullnat=is_fullnat)
        if not self._in_ipvs and syn_timeouts.is_wanted(vs):
            self.redispatched.update(key for key in keys if key.protocol in (Protocol.TCP, None))
        if is_fullnat:
            self._add_local_addresses(vs, keys)
        has_tcp = vs.protocol is Protocol.TCP or not vs.has_protocol
        if not self._in_ipvs and not is_fullnat and has_tcp:
            self.nat_servers.update(server.endpoint for server in vs.real_servers)
        if vs.persistence_timeout:
            for key in keys:
                self.persistent.setdefault(key, vs.persistence_timeout)
        if vs.syn_proxy and methods and has_tcp:
            self._add_to_syn_proxy(keys, is_fullnat=is_fullnat)

    def _add_by_forwarding(
        self, keys: list[ServiceKey], methods: set[Forwarding], *, is_fullnat: bool
    ) -> None:
        has_nat = not methods.isdisjoint(TRANSLATED)
        has_dr_or_tun = not methods <= TRANSLATED
        if is_fullnat or not self._in_ipvs:
            self.translated += keys
            if has_dr_or_tun:
                self._mixed.update(keys)
        elif has_nat:
            self._by_ipvs_nat += (key for key in keys if key.protocol in (Protocol.TCP, None))
        elif has_dr_or_tun:
            self.direct += keys

    def _add_to_syn_proxy(self, keys: list[ServiceKey], *, is_fullnat: bool) -> None:
        for key in keys:
            # The SYN that the proxy sends to the server has no firewall mark, so it would not find a service
            # by mark.
            if is_fullnat and key.endpoint:
                self.proxied.append(key)
            else:
                self.not_proxied.append(key)

    def _add_local_addresses(self, vs: VirtualServer, keys: list[ServiceKey]) -> None:
        if vs.local_address_group not in self._local_by_group:
            local = local_addresses(vs, self._config)
            by_family = {}
            for family in set(map(family_of, local)):
                of_family = (address for address in local if family_of(address) is family)
                by_family[family] = tuple(sorted(of_family, key=int))
            self._local_by_group[vs.local_address_group] = by_family
            self.routed.update(address for address, link in local.items() if not link)
            self.local.update(local)
        for key in keys:
            pool = self._local_by_group[vs.local_address_group].get(key.family)
            if not pool:
                continue
            earlier = self._local_by_service.setdefault(key, pool)
            if earlier is not pool:  # the service is defined twice
                self._local_by_service[key] = tuple(sorted({*earlier, *pool}, key=int))

    def _exclude_whole_addresses(self, keys: Iterable[ServiceKey]) -> None:
        """Do not proxy a service for all ports if its address has other TCP services without the proxy.

        For example, a proxy for 192.0.2.1 port 0 would also answer the SYNs for a service at 192.0.2.1:22.
        """
        others = set(keys).difference(self.proxied)
        taken = {key.endpoint.address for key in others if key.endpoint and key.protocol is Protocol.TCP}
        for key in [key for key in self.proxied if key.endpoint and key.endpoint.address in taken]:
            if not has_port(key):
                self.proxied.remove(key)
                self.not_proxied.append(key)

    def tables(self, ipvs_timeouts: LvsTimeouts, tcp_settings: dict[int, int]) -> dict[str, Objects]:
        """Return the tables by their names. `tcp_settings` has conntrack's timeout for each TCP state."""
        if not self.translated:
            return {}
        settings = self._config.global_defs
        tables = {TIMEOUTS: self.timeout_table(ipvs_timeouts, tcp_settings, {})}
        tracked = self._tracked_in_both_directions()
        tables[STRAY] = stray_segments.table(tracked, self.local, self.nat_servers, self._by_ipvs_nat)
        # The guard holds back new connections that would get no local address (`pooled`) or no server
        # (`services`) after a flush. To survive the flush, its table must be owned by the daemon's socket.
        may_own_tables = not settings.nftables_unowned
        if may_own_tables:
            if self._in_ipvs:
                tables[FLUSH_GUARD] = flush_guard.table(
                    services=(), persistent={}, pooled=self._local_by_service
                )
            else:
                tables[FLUSH_GUARD] = flush_guard.table(self.translated, self.persistent, pooled=())
        if self.shared:
            tables[SHARED] = shared_servers.table(self.shared, ipvs_timeouts.tcp)
        replication = session_replication_of(self._config.extensions)
        ranges = None if replication is None else replication.local_ranges  # all nodes' local addresses
        if self.routed or ranges:
            tables[LOCAL] = unknown_packets.table(self.routed, ranges)
        if self.proxied:
            tables[SYN_PROXY] = self.syn_proxy_table()
        return {name: table for name, table in tables.items() if table.chains}

    def _tracked_in_both_directions(self) -> list[ServiceKey]:
        """Return the services whose invalid segments may be dropped.

        Conntrack sees only one direction of DR and TUN, and so finds their good segments invalid.
        """
        keys = [key for key in self.translated if key not in self._mixed]
        if self.direct or self._mixed:
            # The rule of a service by mark or for all ports could match the packets of DR and TUN too.
            return [key for key in keys if has_port(key)]
        return keys

    def timeout_table(
        self, ipvs_timeouts: LvsTimeouts, tcp_settings: dict[int, int], limits: Mapping[ServiceKey, int]
    ) -> Objects:
        """Return the table of timeouts. `limits` has the shorter timeouts of the services under pressure."""
        usual = policies(self._config, ipvs_timeouts if self._in_ipvs else None, tcp_settings)
        return timeouts.table(self.translated, usual, self.direct, limits, self.redispatched)

    def syn_proxy_table(self) -> Objects:
        return syn_proxy.table(self.proxied, self._config.global_defs, in_ipvs=self._in_ipvs)


# The forwarding method of a real server, and its endpoint if a table may list that.
_ServerFacts = tuple[Forwarding, Endpoint | None]


def server_inputs(
    config: Config, maybe_shared: Container[bytes], *, in_ipvs: bool
) -> list[tuple[set[_ServerFacts], bool]]:
    """Return, for each virtual server, the facts about its real servers on which the tables depend.

    When a dynamic pool gains or loses servers, `component` compares the results from before and after. If
    they are equal, the tables are not built again. For example, any number of unshared FULLNAT servers in
    IPVS give `({(FNAT, None)}, False)`.

    `maybe_shared` has the packed addresses of the real servers that may belong to several services.
    """
    inputs = []
    for vs in config.virtual_servers:
        is_plain_nat = not local_addresses(vs, config)
        servers = set()
        for rs in vs.real_servers:
            # With IPVS, SHARED lists the shared servers. With nftables, STRAY lists those of plain NAT.
            may_be_listed = (rs.endpoint.address.packed in maybe_shared) if in_ipvs else is_plain_nat
            servers.add((rs.forwarding, rs.endpoint if may_be_listed else None))
        kernel_redispatches = not in_ipvs and syn_timeouts.is_wanted(vs)  # depends on the number of servers
        inputs.append((servers, kernel_redispatches))
    return inputs

"""What the kernel of this node shows about a service, without a packet being sent.

It examines the virtual address, the routes to the servers, and the firewall. The doctor and the daemon's
`component` both use it; begin at `NodeChecks.examine`.

A `Service` is one address and port, or one firewall mark, of a virtual server (`vs`). `Host` reads this
node's links, addresses and routes. Each result is a `Finding`: one `Step` of the report has passed, has
failed with a `Problem`, or is untested. The report shows the worst finding of each step.

TRANSLATED has the methods NAT and FULLNAT. `Service.local` maps each local address of FULLNAT to the
interface to which the daemon adds it, or to "".

The firewall is simulated. A `Packet` has the fields that are known in advance, and `dropping` returns the
rule that certainly drops such a packet at a hook. Three packets are tried: a client's request, that request
as it is forwarded to each server, and the server's answer.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace
from functools import cache, cached_property, partial
from itertools import islice
from typing import Final

from keepalive_py.config.keywords.forwarding import TRANSLATED
from keepalive_py.config.model import Config, Forwarding
from keepalive_py.dataplane.fullnat.sysctl import (
    CONNTRACK,
    forwards_from,
    is_forwarding_off,
    link_setting,
    read_sysctl,
)
from keepalive_py.diagnosis.check_sources import CheckSources
from keepalive_py.diagnosis.config_checks import dropped_by_vrrp, vrrp_problem
from keepalive_py.diagnosis.firewall import (
    ESTABLISHED,
    INVALID,
    NEW,
    Drop,
    Hook,
    Packet,
    Ruleset,
    dropping,
    translating_rule,
)
from keepalive_py.diagnosis.firewall_remedies import (
    Match,
    accepting_remedy,
    connections_of,
    packets_like,
    simulated_way,
)
from keepalive_py.diagnosis.host import ANY_CLIENT, sysctl_command
from keepalive_py.diagnosis.network_remedies import NetworkRemedies
from keepalive_py.diagnosis.report import Finding, Step, failed, passed, untested
from keepalive_py.diagnosis.services import ManagedAddresses, Server, Service
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.host_network import Host, Route
from keepalive_py.kernel.namespaces import thread_net
from keepalive_py.kernel.nft_ruleset import KernelRuleset
from keepalive_py.net import IPVS, Address, Family, Protocol
from keepalive_py.plan.table import Table
from keepalive_py.problem import Problem, Severity
from keepalive_py.sessions.kernel import has_kernel_fullnat
from keepalive_py.wire.tcp import ACK

IPVS_PRIORITY: Final = 99  # of its hooks at input and forward
DNAT_PRIORITY: Final = -100  # of the nftables dataplane at prerouting
PATCHED_PRIORITY: Final = -201  # of an IPVS with the FULLNAT patches at prerouting
SYN = 0x02
SYN_ACK = 0x12
SILENT_ARP: Final = (1, 2, 8)  # values of arp_ignore with which an address on `lo` gets no ARP replies
MAX_LOCAL_ADDRESSES: Final = 64  # that are examined of one service
LEGACY_TABLES: Final = {Family.INET: "ip_tables_names", Family.INET6: "ip6_tables_names"}


def methods_needing_forwarding(dataplane: str) -> frozenset[Forwarding]:
    """Return the methods whose answers the kernel has to forward."""
    return frozenset({Forwarding.NAT}) if dataplane == IPVS and has_kernel_fullnat() else TRANSLATED


class NodeChecks:
    """The examinations of one node, whose `dataplane` is `ipvs` or `nftables`.

    The methods block, and raise KeepaliveError and OSError.

    | dataplane | takes packets at | `has_ipvs` | `has_fullnat_patches` | `passes_input` |
    |---|---|---|---|---|
    | plain IPVS | input | yes | no | yes |
    | IPVS with the FULLNAT patches | prerouting | yes | yes | no |
    | nftables | prerouting | no | no | no |
    """

    def __init__(self, config: Config, dataplane: str) -> None:
        self.host = Host()
        self.managed = ManagedAddresses(config)  # those that VRRP or the BGP announcer adds and removes
        self.remedies = NetworkRemedies(config, self.host)
        self.sources = CheckSources(config, self.host, self.managed, self.remedies)
        self.has_ipvs = dataplane == IPVS
        self.has_fullnat_patches = self.has_ipvs and has_kernel_fullnat()
        self.passes_input = self.has_ipvs and not self.has_fullnat_patches
        self.priority: int = DNAT_PRIORITY  # of the hook at which the dataplane takes packets
        if self.has_fullnat_patches:
            self.priority = PATCHED_PRIORITY
        elif self.has_ipvs:
            self.priority = IPVS_PRIORITY
        self._dataplane = dataplane
        self._config = config
        # By virtual address: the VRRP instance that drops its packets, and the keyword, such as `no_accept`.
        self._dropped_by_vrrp = dropped_by_vrrp(config) if self.passes_input else {}
        self._ruleset: KernelRuleset | None = None
        self._routed_methods: frozenset[Forwarding] | None = None
        # Cached for the life of this object, because hundreds of servers can be behind one link.
        self._is_forwarding_off_only_on = cache(_is_forwarding_off_only_on)
        self._firewall_result = cache(firewall_result)

    def close(self) -> None:
        self.host.close()
        if self._ruleset is not None:
            self._ruleset.close()

    @property
    def routed_methods(self) -> frozenset[Forwarding]:
        """The forwarding methods whose answers need IP forwarding on this node."""
        self._routed_methods = self._routed_methods or methods_needing_forwarding(self._dataplane)
        return self._routed_methods

    @property
    def dataplane_label(self) -> str:
        """The name of the dataplane in messages. It is only meaningful if not `passes_input`."""
        return "the FULLNAT kernel" if self.has_fullnat_patches else "the nftables dataplane"

    @property
    def early_chain(self) -> str:
        """For remedies: where a rule must be to see the packets of a dataplane that skips `input`."""
        if self.has_fullnat_patches:
            return "PREROUTING of the iptables table `raw`"
        return "a chain with `type filter hook prerouting priority -150`"

    @property
    def ruleset(self) -> KernelRuleset:
        self._ruleset = self._ruleset or KernelRuleset()
        return self._ruleset

    @cached_property
    def _has_fullnat(self) -> bool:
        return any(vs.has_fullnat for vs in self._config.virtual_servers)

    def examine(self, service: Service, table: Table | None = None) -> Iterator[Finding]:
        yield self._address_finding(service)
        entry = table.get(service.table_key) if table else None
        for source_problem in self.sources.problems(service, entry):
            yield failed(Step.ADDRESS, source_problem)
        yield from self._firewall_findings(service)
        for server in service.servers:
            yield from self.route(service, server)
        for address in islice(service.local, MAX_LOCAL_ADDRESSES):
            if problem := self.unbound_problem(service, address):
                yield failed(Step.RETURN_PATH, problem)

    def _address_finding(self, service: Service) -> Finding:
        address = service.address
        if address is None:
            return untested(Step.ADDRESS, "the addresses of a firewall mark are not known")
        if self.host.is_local(address):
            return self._unanswered_arp(service, address) or passed(
                Step.ADDRESS, f"{address} is on this node"
            )
        # With `vip_device` (the keyword `vip_bind_dev`), the daemon itself adds the address to that device.
        may_be_elsewhere = address in self.managed or service.vs.ha_suspend or service.vs.vip_device
        if may_be_elsewhere:
            return untested(Step.ADDRESS, f"{address} is not on this node now; another one may serve it")
        subnet = self.host.subnet_of(address)
        if subnet is None and not self.passes_input:
            return untested(Step.ADDRESS, f"{address} has to be routed to this node")
        remedy = self.remedies.add_virtual_address(address, "lo" if subnet is None else subnet[0].name)
        problem = Problem(
            "address_missing",
            "the virtual address is not on this node",
            str(service.key),
            f"no interface has {address}, and no vrrp_instance or bgp_announcer adds it",
            f"{remedy}; or, if another program moves the address, set `ha_suspend`",
        )
        return failed(Step.ADDRESS, problem)

    def _unanswered_arp(self, service: Service, address: Address) -> Finding | None:
        """Return a failure if neighbours ask for the virtual address by ARP, and this node stays silent.

        For example, eth0 has 192.0.2.1/24 and arp_ignore 1, and the virtual 192.0.2.10 is only on `lo`.
        """
        subnet = self.host.subnet_of(address) if address.version == 4 else None
        if subnet is None or address in self.managed or service.vs.vip_device:
            return None
        subnet_link, _ = subnet
        name = subnet_link.name
        ignore = max(link_setting(Family.INET, scope, "arp_ignore") for scope in ("all", name))
        links_with_address = [
            self.host.links.get(index) for index, assigned in self.host.addresses if assigned.ip == address
        ]
        if ignore not in SILENT_ARP or not links_with_address:
            return None
        if any(link and link.has_arp for link in links_with_address):
            return None
        what = "this node does not answer ARP for the virtual address"
        remedy = self.remedies.add_virtual_address(address, name)
        evidence = f"it is not on {name}, whose arp_ignore is {ignore}"
        return failed(Step.ADDRESS, Problem("address_hidden", what, str(service.key), evidence, remedy))

    def route(self, service: Service, server: Server) -> Iterator[Finding]:
        """Yield what is wrong or unknown about the route to a server. A good route yields nothing."""
        address = server.endpoint.address
        where = service.name_of(server)
        route = self.host.route(address)
        family = server.endpoint.family
        if route is None and not self.has_ipvs and self.host.has_routing_policy(family):
            yield untested(Step.ROUTE, "the routing policy decides, which only a client's packet shows")
        elif route is None:
            evidence = f"`ip route get {address}` fails"
            remedy = self.remedies.add_route(address)
            problem = Problem("no_route", "this node has no route to the server", where, evidence, remedy)
            yield failed(Step.ROUTE, replace(problem, severity=Severity.CRITICAL))
        elif route.is_local:
            yield from self._local_server(service, server)
        elif server.forwarding is Forwarding.DR and route.gateway is not None:
            # With a host route, the gateway may be another address of the server itself, and DR works.
            if not self.host.has_host_route(address):
                yield failed(Step.ROUTE, not_on_link(where, f"the route is {route}"))
        elif server.forwarding in self.routed_methods:
            link = route.link.name
            if self._is_forwarding_off_only_on(family, link):
                yield failed(Step.FORWARDING, _forwarding_off(family, link, where))

    def _local_server(self, service: Service, server: Server) -> Iterator[Finding]:
        """Yield the findings about a server whose address the kernel routes to this node itself."""
        address = server.endpoint.address
        vip = service.address
        where = service.name_of(server)
        if address.is_loopback:
            links = (link.name for link in self.host.links.values())
            has_localnet = any(link_setting(Family.INET, name, "route_localnet") for name in ("all", *links))
            is_refused = server.forwarding in TRANSLATED and (self.has_ipvs or not has_localnet)
            if is_refused and vip is not None and not vip.is_loopback:
                what = "NAT does not take the packets of other hosts to a loopback address"
                remedy = "give the server an address of an interface"
                yield failed(Step.ROUTE, Problem("loopback_server", what, where, "", remedy))
        elif address not in self.host.own_addresses:
            # No interface has the server's address. The kernel takes a whole prefix on `lo` as local, so look
            # for a virtual address with a prefix that covers the server.
            for _, assigned in self.host.addresses:
                if assigned.ip != vip or address not in assigned.network:
                    continue
                what = "the prefix of the virtual address on `lo` makes this node take the server's packets"
                remedy = (
                    f"ip address del {assigned} dev lo; ip address add {vip}/{assigned.max_prefixlen} dev lo"
                )
                problem = Problem("address_covers_server", what, where, f"lo has {assigned}", remedy)
                yield failed(Step.ADDRESS, replace(problem, severity=Severity.CRITICAL))

    def unbound_problem(self, service: Service, address: Address) -> Problem | None:
        """Return a problem if a local address of FULLNAT is in a subnet of this node, but on no interface.

        The servers of that subnet then ask for it by ARP or neighbour discovery, and get no reply.
        """
        if service.local[address] or address in self.managed:  # the daemon adds it to an interface
            return None
        if service.vs.ha_suspend and service.address is not None and not self.host.is_local(service.address):
            return None  # another program may move it here together with the virtual address
        subnet = self.host.subnet_of(address)
        if subnet is None or self.host.is_local(address):
            return None
        subnet_link, subnet_address = subnet
        name = subnet_link.name
        group = service.vs.local_address_group
        if link_setting(service.key.family, name, "proxy_arp" if address.version == 4 else "proxy_ndp"):
            return None
        return Problem(
            "local_address_unbound",
            "it is on no interface, so the servers of its subnet cannot answer it",
            f"local address {address}",
            f"{name} has the subnet {subnet_address.network}",
            f"write `{name}` behind the addresses in local_address_group {group}, which no other node may"
            " have, and reload",
        )

    # ------------------------------------------------------------ the firewall

    def _firewall_findings(self, service: Service) -> Iterator[Finding]:
        if service.address in self._dropped_by_vrrp:
            yield failed(Step.FIREWALL, vrrp_problem(service, *self._dropped_by_vrrp[service.address]))
            return
        try:
            if self.ruleset.base_chains():
                for problem in self._drops(self.ruleset, service):
                    yield failed(Step.FIREWALL, problem)
        except (KeepaliveError, OSError) as error:
            yield untested(Step.FIREWALL, str(error))
        else:
            yield self._firewall_result(service.key.family)

    def arp_tables(self) -> list[str]:
        with contextlib.suppress(KeepaliveError, OSError):
            return self.ruleset.arp_tables()
        return []

    def first_packet(self, service: Service) -> Packet:
        """Return what is known of any client's first packet, for the simulation of the firewall.

        Its conntrack state is unknown (None) if a rule may exempt it from tracking, and with `syn_proxy`.
        """
        key = service.key
        return Packet(
            family=key.family, protocol=key.protocol, tcp_flags=SYN, target=service.address,
            target_port=key.endpoint.port if key.endpoint else 0,
            state=None if self.ruleset.may_skip_tracking or service.vs.syn_proxy else NEW,
        )  # fmt: skip

    def _drops(self, ruleset: KernelRuleset, service: Service) -> Iterator[Problem]:
        key = service.key
        request = self.first_packet(service)
        hooks = (Hook.PREROUTING, Hook.INPUT) if self.passes_input else (Hook.PREROUTING,)
        # Unless a rule translates it, `ct status dnat accept` does not admit the request.
        arriving = request if translating_rule(ruleset, request) else replace(request, status=0)
        for hook in hooks:
            if drop := dropped_from_outside(ruleset, self.host, hook, arriving, self.priority):
                match = packets_like(request, key.fwmark)
                yield firewall_problem(ruleset, drop, match, "the packets of clients", str(key))
                return
        if drop := self.drop_of_invalid(service):
            packets = "the packets of clients after their SYN"
            problem = firewall_problem(ruleset, drop, packets_like(request, key.fwmark), packets, str(key))
            evidence = f"{drop.rule}: conntrack follows IPVS and sees no answer, so they are invalid"
            # It is not certain, because the answers may come back through this node all the same.
            yield replace(problem, evidence=evidence, severity=Severity.WARNING)
        for server in service.servers:
            route = self.host.route(server.endpoint.address)
            if route is not None and not route.is_local and server.forwarding is not Forwarding.TUN:
                yield from islice(self._server_drops(ruleset, service, server, route, request), 1)

    def drop_of_invalid(self, service: Service) -> Drop | None:
        """Return what drops a client's ACK to a DR or TUN server, although it admits a valid one.

        With `net.ipv4.vs.conntrack`, conntrack keeps the entry of the SYN, and waits for its answer.
        Beside FULLNAT, the daemon's own rules let that entry expire at once (`session_rules.timeouts`).
        """
        request = self.first_packet(service)
        if not self.passes_input or request.protocol is not Protocol.TCP or request.state is None:
            return None
        direct = (server for server in service.servers if server.forwarding not in TRANSLATED)
        if all(self.host.is_local(server.endpoint.address) for server in direct):
            return None
        if read_sysctl(CONNTRACK) != "1" or self._has_fullnat:
            return None
        ack = replace(request, tcp_flags=ACK, status=0)
        for hook in (Hook.PREROUTING, Hook.INPUT):
            find = partial(dropped_from_outside, self.ruleset, self.host, hook, before=self.priority)
            if (drop := find(replace(ack, state=INVALID))) and not find(replace(ack, state=ESTABLISHED)):
                return drop
        return None

    def _server_drops(
        self, ruleset: KernelRuleset, service: Service, server: Server, route: Route, request: Packet
    ) -> Iterator[Problem]:
        """Yield the rules that certainly drop the requests to one server, or its answers."""
        link = (route.link.ifindex, route.link.name)
        endpoint = server.endpoint
        where = service.name_of(server)
        forwarded = replace(request, outgoing=link)
        if server.forwarding in TRANSLATED:
            forwarded = replace(forwarded, target=endpoint.address, target_port=endpoint.port)
        # IPVS sends the requests on as if this host had made them, so they pass `output` and not `forward`.
        if self.has_ipvs:
            drop = dropping(ruleset, Hook.OUTPUT, replace(forwarded, state=None))
        else:
            drop = dropped_from_outside(ruleset, self.host, Hook.FORWARD, forwarded)
        if drop:
            match = self.forwarded_match(service, forwarded)
            yield firewall_problem(ruleset, drop, match, "the packets to the server", where)
        if server.forwarding in self.routed_methods:
            yield from self._answer_drops(ruleset, service, server, link, request)

    def forwarded_match(self, service: Service, packet: Packet) -> Match:
        """Return what a rule at the hook `forward` or later has to accept, so that `packet` passes.

        Both directions of the nftables dataplane pass these hooks, so one rule admits the whole service.
        """
        if self.has_ipvs or service.address is None:
            return packets_like(packet, service.key.fwmark)
        return connections_of(service.key)

    def _answer_drops(
        self, ruleset: KernelRuleset, service: Service, server: Server, link: tuple[int, str], request: Packet
    ) -> Iterator[Problem]:
        """Yield the rules that certainly drop a server's answer to `request`, which arrives on `link`."""
        endpoint = server.endpoint
        is_tracked = (
            not self.has_ipvs or server.forwarding is Forwarding.FNAT or read_sysctl(CONNTRACK) == "1"
        )
        # An answer is ESTABLISHED if conntrack has followed its request. Otherwise it is INVALID with TCP,
        # and unknown (None) with other protocols. It is also unknown whenever `request.state` is.
        untracked_state = INVALID if request.protocol is Protocol.TCP else None
        state = ESTABLISHED if is_tracked else untracked_state
        answer = Packet(
            family=request.family, protocol=request.protocol, tcp_flags=SYN_ACK, source=endpoint.address,
            source_port=endpoint.port, incoming=link, state=request.state and state,
            status=None if is_tracked else 0,  # without an entry, it is not `ct status dnat`
        )  # fmt: skip
        for hook in (Hook.PREROUTING, Hook.FORWARD):
            if drop := dropping(ruleset, hook, answer, IPVS_PRIORITY):
                match = (
                    self.forwarded_match(service, answer) if hook is Hook.FORWARD else packets_like(answer)
                )
                where = service.name_of(server)
                problem = firewall_problem(ruleset, drop, match, "the answers of the server", where)
                # The answer would pass if it were tracked, so the remedy is tracking and not a new rule.
                if not dropping(ruleset, hook, replace(answer, state=ESTABLISHED), IPVS_PRIORITY):
                    evidence = f"{problem.evidence}: conntrack does not follow IPVS, so they are invalid"
                    problem = replace(problem, evidence=evidence, remedy="sysctl -w net.ipv4.vs.conntrack=1")
                yield problem


def _is_forwarding_off_only_on(family: Family, link: str) -> bool:
    """Return whether forwarding is on in general, but off for this interface."""
    return not forwards_from(family, link) and not is_forwarding_off(family)


def dropped_from_outside(
    ruleset: Ruleset, host: Host, hook: Hook, packet: Packet, before: int = 1 << 31
) -> Drop | None:
    """Return what drops a packet, on whichever interface it arrives; None if it may pass on any.

    Only the chains with a priority below `before` are examined. If the interfaces have different rules,
    the result is that for the interface of the default route, on which most clients arrive.
    """
    drops = {}
    for link in host.links.values():
        if link.is_up and not link.is_loopback:
            drop = dropping(ruleset, hook, replace(packet, incoming=(link.ifindex, link.name)), before)
            if drop is None:
                return None
            drops[link.ifindex] = drop
    if not drops:
        return None
    route = host.route(ANY_CLIENT[packet.family])
    return drops.get(route.link.ifindex, drop) if route else drop


def legacy_tables(family: Family) -> list[str]:
    """Return the tables that iptables-legacy has loaded."""
    with contextlib.suppress(OSError):
        return (thread_net() / LEGACY_TABLES[family]).read_text().split()
    return []


def firewall_result(family: Family) -> Finding:
    """Return the finding that ends a simulation of the firewall. A drop that was found outranks it.

    It is UNTESTED and not OK, because the rules may still drop some clients.
    """
    if tables := legacy_tables(family):
        return untested(Step.FIREWALL, f"iptables-legacy has rules that are not read: {', '.join(tables)}")
    return untested(Step.FIREWALL, "no rule drops all packets; testing the other rules needs a client")


def _forwarding_off(family: Family, link: str, where: str) -> Problem:
    what = f"forwarding is off on {link}, where the answers of the server arrive"
    setting = "forwarding" if family is Family.INET else "force_forwarding"
    return Problem("forwarding_off", what, where, "it is 0", sysctl_command(family, setting, 1, link))


def not_on_link(where: str, evidence: str) -> Problem:
    remedy = "connect the server to a link of this node, or use TUN or FNAT"
    return Problem("not_on_link", "DR cannot reach a server behind a router", where, evidence, remedy)


def firewall_problem(ruleset: KernelRuleset, drop: Drop, match: Match, packets: str, where: str) -> Problem:
    """Return the problem of a drop. Its remedy accepts what `match` describes."""
    remedy = accepting_remedy(ruleset, drop.base.table, simulated_way(ruleset, drop), drop.packet, match)
    return Problem(
        "firewall_drops", f"the firewall drops {packets}", where, drop.rule, remedy, Severity.CRITICAL
    )

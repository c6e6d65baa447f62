"""Probe one real server along the path of its forwarding method, and say what the answers mean.

The direct probe goes from this node to the server's own address, as a health check does. The probes along the
path look like the forwarded packets of a client. If the direct probe is answered and those are not, the fault
is in the set-up of the forwarding method. `prober` sends them all.

| method | source of a probe along the path | destination | sent |
|---|---|---|---|
| NAT | this node; it is the direct probe | the server | by the route |
| FULLNAT | each of several local addresses | the server | by the route |
| DR | this node | the virtual address | to the MAC address of the next hop |
| TUN | this node | the virtual address | through the tunnel |

`prober.answer(probe)` returns the outcome. It `has_arrived` if the server has ACCEPTED or REFUSED the
connection, because either proves that the path works. Otherwise its kind is SILENT, an ICMP error (REJECTED,
NO_TUNNEL, TOO_BIG), or NOT_SENT. A probe that was not planned is None, and counts as NOT_SENT.

`service.address` is the virtual address, or None for a firewall mark. `service.local` maps each local address
of FULLNAT to the interface to which the daemon adds it, or "". `checks.managed` has the addresses that VRRP
or the BGP announcer adds and removes. TRANSLATED means NAT or FULLNAT.

Each result is a `Finding`: one `Step` of the doctor's report has passed, has failed or is untested.
`may_be_forged` marks one that rests only on half-open connections, which forged SYNs would leave too.
"""

from __future__ import annotations

import errno
import math
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from ipaddress import ip_address
from typing import Final

from keepalive_py.config.blocks.session_replication import LOCAL_INTERFACE
from keepalive_py.config.keywords.forwarding import TRANSLATED
from keepalive_py.config.model import Forwarding, TunnelType
from keepalive_py.diagnosis.host import ANY_CLIENT, full_conntrack
from keepalive_py.diagnosis.network_remedies import hidden_address_command, routes_command
from keepalive_py.diagnosis.node_checks import NodeChecks, not_on_link
from keepalive_py.diagnosis.prober import Answer, Neighbour, Probe, Prober, TunnelEnds
from keepalive_py.diagnosis.report import Finding, Step, failed, passed, untested
from keepalive_py.diagnosis.services import Server, Service
from keepalive_py.kernel.host_network import Route
from keepalive_py.net import Address, Endpoint, Protocol
from keepalive_py.problem import Problem, Severity
from keepalive_py.sessions.model import Session
from keepalive_py.wire.probes import IP_HEADER, TCP_HEADER, Kind, overhead

# The port to probe if a service has all ports. It is "discard"; even a reset from it proves that the path
# works.
ANY_PORT: Final = 9
CLIENT_MTU: Final = 1500
MAX_SOURCES: Final = 8  # local addresses of FULLNAT that are tried for each server


class Path:
    """The path to one real server, with its probes. `severity` is that of a failure of this server.

    Send `direct`, which also resolves the neighbour. Then call `plan`, send `probes`, and ask for the
    `findings`. `router_fault` is the daemon's problem if its routing daemon does not answer.
    """

    def __init__(
        self, checks: NodeChecks, service: Service, server: Server, route: Route, severity: Severity,
        router_fault: Problem | None = None,
    ) -> None:  # fmt: skip
        self.service = service
        self.server = server
        self.route = route
        self._checks = checks
        self._host = checks.host
        self._severity = severity
        self._router_fault = router_fault
        self._address = server.endpoint.address
        self._port = server.endpoint.port or ANY_PORT
        self.method = server.forwarding
        if server.forwarding is Forwarding.FNAT and not service.local:
            self.method = Forwarding.NAT  # there is no address to translate the source to
        self._has_tcp_port = service.key.protocol is Protocol.TCP and bool(server.endpoint.port)
        source = checks.sources.usable(service, server, route)
        self.direct = Probe(source, Endpoint(self._address, self._port)) if source else None
        # `plan` sets the rest: the next hop, and the further probes.
        self._next_hop: Neighbour | None = None
        self._path_probes: list[Probe] = []  # SYNs that are sent as the packets of clients would be
        self._udp_probe: Probe | None = None  # the first of these as UDP, for a UDP service
        # Through the tunnel, but to the server's own address. It tells a broken tunnel from a missing virtual
        # address.
        self._tunnel_probe: Probe | None = None
        # From an address outside the server's subnet. Its answer shows whether the return route of NAT leads
        # through this node.
        self._return_route_probe: Probe | None = None
        # Two SYNs with data, for the MTU. One has a single byte, to see whether the server answers such a SYN
        # at all. The other has the full size.
        self._mtu_probes: tuple[Probe, ...] = ()

    @property
    def probes(self) -> list[Probe | None]:
        return [
            *self._path_probes,
            self._udp_probe,
            self._tunnel_probe,
            self._return_route_probe,
            *self._mtu_probes,
        ]

    @property
    def mtu(self) -> int:
        """The size of the largest packet of a client that fits into this path."""
        is_tunnel = self.method is Forwarding.TUN
        return self.route.mtu - (overhead(self._address, self.server.tunnel) if is_tunnel else 0)

    def client_packet_size(self, prober: Prober) -> int:
        """Return the size of a client's largest packets, from the MSS in the server's answers."""
        answers = map(prober.answer, (*self._path_probes, self.direct))
        mss = next((answer.mss for answer in answers if answer.mss), CLIENT_MTU)
        return min(CLIENT_MTU, mss + self._header_size)

    @property
    def _header_size(self) -> int:
        return IP_HEADER[(self.service.address or self._address).version] + TCP_HEADER

    @property
    def _is_next_hop_unresolved(self) -> bool:
        return self.route.link.has_arp and not self.route.is_local and self._next_hop is None

    def plan(self, prober: Prober, neighbours: Mapping[tuple[int, Address], bytes]) -> None:
        """Choose the further probes, after `direct` was sent. `neighbours` has the known MAC addresses."""
        link = self.route.link
        mac = neighbours.get((link.ifindex, self.route.gateway or self._address))
        self._next_hop = Neighbour(link.name, mac) if mac and link.has_arp else None
        if self.direct is None:
            return
        if self._is_next_hop_unresolved and prober.answer(self.direct).kind is Kind.SILENT:
            return  # without the next hop's MAC address, no further probe would arrive
        if self.route.is_local or self.method in TRANSLATED:
            self._plan_translated(self.direct)
        elif self.service.address is not None:
            self._plan_untranslated(self.direct, self.service.address)
        if not self._path_probes:
            return
        first = self._path_probes[0]
        if self.service.key.protocol is Protocol.UDP and self.server.endpoint.port:
            self._udp_probe = first._replace(is_udp=True)
        if (
            self._has_tcp_port
            and not self.route.is_local
            and prober.answer(self.direct).kind is not Kind.SILENT
        ):
            size = min(self.mtu, self.client_packet_size(prober))
            self._mtu_probes = (
                first._replace(padding=1),
                first._replace(padding=max(1, size - self._header_size)),
            )

    def _plan_translated(self, direct: Probe) -> None:
        """Plan the probes of NAT and FULLNAT, and of a server on this node."""
        if self.method is Forwarding.FNAT and not self.route.is_local:
            usable = [address for address in self.service.local if not self._is_yet_to_be_added(address)]
            stride = max(1, math.ceil(len(usable) / MAX_SOURCES))
            spread = usable[::stride]  # at most MAX_SOURCES: of 20 addresses, every third
            self._path_probes = [direct._replace(source=address) for address in spread]
            return
        self._path_probes = [direct]
        vip = self.service.address
        if vip is None or self.route.is_local:
            return
        if self._host.is_local(vip) and not self._is_in_server_subnet(vip):
            self._return_route_probe = direct._replace(source=vip)

    def _is_yet_to_be_added(self, local_address: Address) -> bool:
        """Return whether the daemon should add a local address but has not, so that no answer reaches it."""
        configured_interface = self.service.local[local_address]
        is_added_by_daemon = bool(configured_interface) or local_address in self._checks.managed
        return is_added_by_daemon and not self._host.is_local(local_address)

    def _plan_untranslated(self, direct: Probe, vip: Address) -> None:
        """Plan the probes of DR and TUN, which are addressed to the virtual address.

        Their source must be another address of this node. The server has the virtual address itself, so an
        answer to that would never leave the server.
        """
        others = (own.ip for _, own in self._host.addresses if own.version == vip.version and own.ip != vip)
        routable = (address for address in others if not (address.is_loopback or address.is_link_local))
        source = direct.source if direct.source.version == vip.version else next(routable, None)
        if source is None or source == vip:
            return
        target = Endpoint(vip, self._port)
        if self.method is Forwarding.TUN:
            ends = TunnelEnds(direct.source, self._address, self.server.tunnel)
            self._path_probes = [Probe(source, target, ends)]
            self._tunnel_probe = direct._replace(via=ends) if source == direct.source else None
        elif self._next_hop is not None:
            # The gateway may be the server itself or a router. A hop limit of 1 keeps a router from
            # forwarding the probe.
            self._path_probes = [Probe(source, target, self._next_hop, hops=1 if self.route.gateway else 64)]

    def _is_in_server_subnet(self, address: Address) -> bool:
        """Return whether an address is in the subnet of the server, as far as this node can tell."""
        subnet = self._host.subnet_of(self._address)  # a link, and our address on it
        return subnet is not None and address in subnet[1].network

    # ------------------------------------------------------------ the answers

    def _failed(self, step: Step, kind: str, what: str, evidence: str, remedy: str) -> Finding:
        return failed(
            step, Problem(kind, what, self.service.name_of(self.server), evidence, remedy, self._severity)
        )

    def findings(self, prober: Prober) -> Iterator[Finding]:
        direct = prober.answer(self.direct)
        if self._is_next_hop_unresolved and direct.kind in (Kind.SILENT, Kind.REJECTED):
            yield self._explain_unresolved_next_hop()
            return
        result = passed if direct.has_arrived else untested
        yield result(Step.ROUTE, f"the route to the servers is {self.route}")
        answers = [prober.answer(probe) for probe in self._path_probes]
        if all(answer.kind is Kind.NOT_SENT for answer in answers):
            yield from self._explain_not_sent(answers)
        elif not any(answer.has_arrived for answer in (*answers, prober.answer(self._udp_probe))):
            yield self._explain_no_answer(prober, direct, answers[0])
        else:
            yield from self._listener_findings(prober, answers)
            if self.method is Forwarding.FNAT and any(answer.has_arrived for answer in answers):
                yield from self._fullnat_findings(prober)
            else:
                yield from self._mtu_findings(prober)

    def _fullnat_findings(self, prober: Prober) -> Iterator[Finding]:
        """Yield whether all probed local addresses get answers, and then the finding about the MTU."""
        lost = [probe.source for probe in self._path_probes if not prober.answer(probe).has_arrived]
        if lost:
            yield self._explain_lost_local_addresses(lost)
            # The answer to a large probe could be lost in the same way.
            yield untested(Step.MTU, "the test needs answers to all local addresses")
        else:
            yield passed(Step.RETURN_PATH, "probes from the local addresses get answers")
            yield from self._mtu_findings(prober)

    def _explain_unresolved_next_hop(self) -> Finding:
        hop = self.route.gateway or self._address
        protocol = "ARP" if hop.version == 4 else "neighbour discovery"
        what = f"{'the gateway to the server' if self.route.gateway else 'the server'} is not on the link"
        evidence = f"{hop} does not answer {protocol} on {self.route.link.name}"
        evidence += "".join(f"; table arp {name} has rules" for name in self._checks.arp_tables())
        remedy = "start it, or correct its address, its VLAN or the route"
        return self._failed(Step.ROUTE, "no_neighbour", what, evidence, remedy)

    def _explain_not_sent(self, answers: Sequence[Answer]) -> Iterator[Finding]:
        why = answers[0].detail if answers else "this node has no address to probe from, or to"
        # Sending fails with EPERM if netfilter drops the packet, for a rule or a full conntrack table.
        if why == os.strerror(errno.EPERM):
            if full := full_conntrack():
                yield self._failed(Step.FORWARDING, *full)
            else:
                what = f"the firewall of this node drops what it sends by {self.method.value}"
                remedy = f"accept the packets to {self._address} at the hooks output and postrouting"
                yield self._failed(Step.SERVER, "firewall_drops", what, f"a probe fails: {why}", remedy)
        yield untested(Step.SERVER, f"no probe along the path of {self.method.value}: {why}")

    def _listener_findings(self, prober: Prober, answers: Sequence[Answer]) -> Iterator[Finding]:
        target = self._path_probes[0].target
        if self._has_tcp_port:
            answer = next((reply for reply in answers if reply.has_arrived), answers[0])
        else:
            answer = prober.answer(self._udp_probe)
        if answer.kind is Kind.ACCEPTED:
            yield passed(Step.SERVER, f"a SYN along the path of {self.method.value} is accepted")
            return
        if answer.kind is not Kind.REFUSED:
            yield passed(Step.SERVER, f"packets along the path of {self.method.value} arrive")
            yield untested(Step.SERVER, "probes arrive, but only a client shows whether a program answers")
            return
        what = "nothing listens on the server's port"
        evidence = f"{target} {answer}"
        remedy = f"on the server: start the application on port {target.port}"
        if target.address != self._address:
            remedy = f"on the server: let the application listen on {target}, or on all addresses"
            if self._has_tcp_port and prober.answer(self.direct).kind is Kind.ACCEPTED:
                what = "the server listens on its own address only, not on the virtual address"
                evidence += f", but {self.server.endpoint} accepts it"
        yield self._failed(Step.SERVER, "not_listening", what, evidence, remedy)

    def _explain_no_answer(self, prober: Prober, direct: Answer, answer: Answer) -> Finding:
        """Explain why no probe along the path was answered. `answer` is the result of the first one."""
        probe = self._path_probes[0]
        vip = self.service.address
        if self.method is Forwarding.DR and self.route.gateway and answer.kind is Kind.REJECTED:
            problem = not_on_link(self.service.name_of(self.server), f"the next hop {answer}")
            return failed(Step.ROUTE, problem)
        if answer.kind is Kind.NO_TUNNEL:
            remedy = f"on the server: {tunnel_command(self.server, vip)}"
            return self._failed(
                Step.SERVER, "no_tunnel", "the server has no tunnel endpoint", answer.detail, remedy
            )
        if not self._has_tcp_port and not direct.has_arrived:
            return untested(Step.SERVER, "a server answers neither a datagram nor a SYN, which can be right")
        if answer.kind is Kind.REJECTED or not direct.has_arrived:
            remedy = f"start the server, and open port {self._port} in its firewall and in those on the path"
            evidence = f"{probe.target} {answer}; the route is {self.route}"
            finding = self._failed(
                Step.SERVER, "server_silent", "the server does not answer", evidence, remedy
            )
        elif self.method is Forwarding.FNAT:
            finding = self._explain_lost_local_addresses([sent.source for sent in self._path_probes])
        elif self._tunnel_probe is not None and not prober.answer(self._tunnel_probe).has_arrived:
            finding = self._explain_filtered_tunnel(probe.target.address)
        else:
            finding = self._explain_missing_vip(probe.target.address)
        # A lost SYN is conclusive only for a TCP service on one port. Other services get just a warning.
        if self._has_tcp_port or finding.problem is None:
            return finding
        return failed(finding.step, replace(finding.problem, severity=Severity.WARNING))

    def _explain_filtered_tunnel(self, vip: Address) -> Finding:
        what = "rp_filter on the server's tunnel device, or a firewall, drops the tunnelled packets"
        evidence = f"{self.server.endpoint} answers directly, but not through the tunnel"
        device = tunnel_device(self.server, vip)
        remedy = f"on the server: sysctl -w net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.{device}.rp_filter=0"
        if vip.version == 6:
            remedy = "let the tunnel pass the firewalls"
        if self.server.tunnel.type is TunnelType.GRE and self.server.tunnel.checksum:
            remedy += "; and use a GRE interface with `icsum`"
        return self._failed(Step.SERVER, "tunnel_filtered", what, evidence, remedy)

    def _explain_missing_vip(self, target: Address) -> Finding:
        vip = self.service.address
        what = "the server does not have the virtual address, or a firewall drops the packets to it"
        evidence = f"{self.server.endpoint} answers, but not for {vip} along the path of {self.method.value}"
        device = tunnel_device(self.server, vip) if self.method is Forwarding.TUN else "lo"
        remedy = hidden_address_command(target, device)
        return self._failed(Step.SERVER, "server_lacks_address", what, evidence, f"on the server: {remedy}")

    def _explain_lost_local_addresses(self, lost: Sequence[Address]) -> Finding:
        if unbound := self._checks.unbound_problem(self.service, lost[0]):
            return failed(Step.RETURN_PATH, replace(unbound, severity=self._severity))
        vip = self.service.address
        # With BGP, the local addresses are routed to this link, which is up while the node can take answers.
        bgp_link = next((link for link in self._host.links.values() if link.name == LOCAL_INTERFACE), None)
        is_elsewhere = vip is not None and vip in self._checks.managed and not self._host.is_local(vip)
        if is_elsewhere or (bgp_link and not bgp_link.is_up):
            return untested(Step.RETURN_PATH, "the local addresses may be routed to the node that serves")
        evidence = f"the server answers other addresses, but not {', '.join(map(str, lost))}"
        firewall = "admit the local addresses in the server's firewall"
        if self._is_in_server_subnet(lost[0]) and not self.route.gateway:  # it needs no route
            what = "the server does not answer a local address in its own subnet"
            return self._failed(Step.SERVER, "local_address_filtered", what, evidence, firewall)
        if bgp_link and self._router_fault:  # without it, nobody learns the route to the local addresses
            cause = self._router_fault
            evidence = f"{cause.evidence}; the answers to the local addresses do not come back"
            return failed(Step.RETURN_PATH, replace(cause, evidence=evidence, severity=self._severity))
        what = "the answers to a local address do not come back to this node"
        remedy = f"{self._route_back_remedy(lost[0], has_bgp=bgp_link is not None)}; or {firewall}"
        return self._failed(Step.RETURN_PATH, "no_return_route", what, evidence, remedy)

    def _route_back_remedy(self, lost: Address, *, has_bgp: bool) -> str:
        """Return how to give a FULLNAT server its route back to the local addresses."""
        if has_bgp:  # a static route would not follow the local addresses to another node
            return (
                f"on the server: restore its route back, which `ip route get {lost}` shows, as by starting"
                " its routing daemon; or here, if no server answers: load the output of"
                " `keepalive-ctl render` into the routing daemon again"
            )
        if self.route.gateway:
            return f"route the local addresses back to {self.route.source}, on the server and its routers"
        gateway = self._gateway if lost in self._checks.managed else self.route.source
        return f"on the server: {routes_command(self.service.local, gateway)}"

    @property
    def _gateway(self) -> Address | None:
        return self._checks.remedies.gateway_for(self._address, self.route.source)

    def _mtu_findings(self, prober: Prober) -> Iterator[Finding]:
        small, large = map(prober.answer, self._mtu_probes or (None, None))
        if not small.has_arrived:
            yield untested(Step.MTU, "the test needs a server that answers a SYN with data")
            return
        size = self._mtu_probes[1].padding + self._header_size
        if large.kind is Kind.SILENT:
            what = "large packets are lost on the way to the server"
            evidence = f"a small packet is answered; one of {size} bytes is not, not even by ICMP"
            remedy = f"give {self.route.link.name}, the server and all links between them the same MTU"
            yield self._failed(Step.MTU, "mtu_black_hole", what, evidence, remedy)
        elif not large.has_arrived:
            yield untested(Step.MTU, f"packets of {size} bytes get an ICMP error, which has to reach clients")
        elif self.method in TRANSLATED:
            yield passed(Step.MTU, f"packets of {size} bytes reach the servers")
        else:
            note = f"packets of {size} bytes reach the servers, but only a download shows the return path"
            yield untested(Step.MTU, note)

    # ------------------------------------------------------------ the connections of clients

    def return_path(
        self, prober: Prober, stuck: Sequence[Session], *, has_served: bool, has_new: bool,
        is_answering: bool = False,
    ) -> Finding | None:  # fmt: skip
        """Return the finding about the return path, from the connections of clients to this server.

        `stuck` are half open, and no later connection is known to have completed. `has_served` says that a
        connection has completed recently, and `has_new` that one which began during this run has.
        `is_answering` says that the traces show answers passing this node.
        """
        direct = prober.answer(self.direct)
        outside = prober.answer(self._return_route_probe)
        vip = self.service.address
        # The server's answer to the outside address came from another neighbour than its direct answer. So
        # the server routes such answers through a router, and not straight to this node.
        is_detour = (
            outside.has_arrived and not self.route.gateway and direct.sender not in (None, outside.sender)
        )
        is_probe_lost = is_detour or (outside.kind is Kind.SILENT and direct.has_arrived)
        if stuck:
            return self._explain_half_open(stuck, is_answering=is_answering, is_probe_lost=is_probe_lost)
        if has_new and self.method not in TRANSLATED:
            return untested(Step.RETURN_PATH, "only handshakes were seen; the answers do not pass this node")
        if has_new or (outside.has_arrived and not is_detour):
            return passed(Step.RETURN_PATH, "the answers of the servers come back")
        if is_probe_lost and not has_served and not is_answering:
            how = "through another router" if is_detour else "not"
            return self._no_return_route(
                f"the server answers {self.route.source} directly, but {vip} {how}",
                ANY_CLIENT[self.service.key.family],
                is_seen=True,
            )
        if self.method is Forwarding.FNAT:
            return None  # `findings` covers it, with the probes from the local addresses
        return untested(Step.RETURN_PATH, "only a client's connection shows the return path")

    def _explain_half_open(
        self, stuck: Sequence[Session], *, is_answering: bool, is_probe_lost: bool
    ) -> Finding:
        """Return the most likely reason why the connections `stuck` stay half open."""
        clients = [ip_address(session.client) for session in stuck]
        evidence = f"connections stay half open: {len(stuck)}, such as from {clients[0]}"
        if self.method in TRANSLATED and self._host.route(clients[0]) is None:
            what = "this node has no route to the clients"
            remedy = self._checks.remedies.add_route(clients[0], is_client=True)
            return self._failed(Step.RETURN_PATH, "no_route_to_client", what, evidence, remedy)
        if (
            self.method is Forwarding.NAT
            and not is_answering
            and all(map(self._is_in_server_subnet, clients))
        ):
            what = "the client is in the subnet of the server, which answers it directly, past this node"
            remedy = f"use FNAT; or on the server: ip route replace {clients[0]} via {self._gateway}"
            return self._failed(Step.RETURN_PATH, "client_beside_server", what, evidence, remedy)
        # Whether the server's answer has passed this node. In conntrack, the state SYN_RECV proves that. IPVS
        # has that state from the client's SYN on, so there it proves nothing.
        has_passed = is_answering or (not self._checks.has_ipvs and stuck[0].state == "SYN_RECV")
        if self.method is Forwarding.NAT and not has_passed:
            # SYNs with a forged source leave the same entries in IPVS, so only a lost probe confirms this.
            is_guessed = self._checks.has_ipvs and not is_probe_lost
            return replace(
                self._no_return_route(evidence, clients[0], is_seen=is_probe_lost), may_be_forged=is_guessed
            )
        host = "this node" if self.method in TRANSLATED else "the server"
        remedy = f"on {host}: check `ip route get {clients[0]}`, and the source filters of its routers"
        if self.method not in TRANSLATED:
            remedy += "; the route must not lead through this node"
        what = "the answers do not reach the clients"
        return replace(
            self._failed(Step.RETURN_PATH, "answers_lost", what, evidence, remedy), may_be_forged=True
        )

    def _no_return_route(self, evidence: str, client: Address, *, is_seen: bool) -> Finding:
        """`is_seen` says that the answer to a probe from outside the server's subnet has not come back."""
        lacks = "has no" if is_seen else "may have no"
        what = f"the server {lacks} return route through this node, which NAT needs"
        remedy = f"on the server: ip route replace default via {self._gateway}"
        to_clients = self._host.route(client)
        if self.route.gateway and to_clients is not None and to_clients.link == self.route.link:
            # That router also leads to the clients, so its default route through this node would make a loop.
            remedy = f"use FNAT, or let the routers send the packets from {self._address} to this node"
        elif self.route.gateway:
            gateway = self._checks.remedies.gateway_for(self.route.gateway, self.route.source)
            remedy = f"on the routers before the server: ip route replace default via {gateway}"
        return self._failed(Step.RETURN_PATH, "no_return_route", what, evidence, remedy)


def tunnel_device(server: Server, vip: Address | None) -> str:
    """Return the kernel's fallback device for the server's type of tunnel, which accepts any remote end."""
    if server.tunnel.type is TunnelType.GRE:
        return "gre0" if server.endpoint.address.version == 4 else "ip6gre0"
    if server.endpoint.address.version == 6:
        return "ip6tnl0"
    return "sit0" if vip is not None and vip.version == 6 else "tunl0"


def tunnel_command(server: Server, vip: Address | None) -> str:
    """Return the shell commands that set up the end of the tunnel on the server."""
    device = tunnel_device(server, vip)
    modules = {"gre0": "ip_gre", "ip6gre0": "ip6_gre", "ip6tnl0": "ip6_tunnel", "sit0": "sit"}
    module = modules.get(device, "ipip")
    command = f"modprobe {module}; ip link set {device} up"
    if server.tunnel.type is TunnelType.GUE:
        family = " -6" if server.endpoint.address.version == 6 else ""
        return f"{command}; modprobe fou; ip fou add port {server.tunnel.port} gue{family}"
    return command

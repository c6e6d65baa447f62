"""Examine whether this host is set up as a real server of a service.

This is `keepalive-ctl doctor --real-server`. It reads the host's addresses, routes, settings and sockets.

With the TRANSLATED methods, NAT and FULLNAT, packets arrive for the server's own address. With DR and TUN
they arrive for the virtual address, which the host must have but must not claim by ARP. TOA is the TCP option
that carries the client's address with FULLNAT. A kernel module reads it, or our eBPF program ("the program").
"""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from keepalive_py.config.keywords.forwarding import TRANSLATED
from keepalive_py.config.model import Forwarding, TunnelType
from keepalive_py.dataplane.fullnat.sysctl import link_setting
from keepalive_py.diagnosis.firewall import NEW, Hook, Packet, translating_rule
from keepalive_py.diagnosis.firewall_remedies import packets_like
from keepalive_py.diagnosis.host import ANY_CLIENT, sysctl_command
from keepalive_py.diagnosis.network_remedies import ARP_REMEDY, hidden_address_command, routes_command
from keepalive_py.diagnosis.node_checks import (
    SILENT_ARP,
    SYN,
    dropped_from_outside,
    firewall_problem,
    firewall_result,
)
from keepalive_py.diagnosis.path_checks import tunnel_command, tunnel_device
from keepalive_py.diagnosis.report import Finding, Outcome, Report, Step, failed, passed, untested
from keepalive_py.diagnosis.services import Server
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.host_network import Host, Link
from keepalive_py.kernel.listeners import LISTENING, listeners
from keepalive_py.kernel.nft_ruleset import KernelRuleset
from keepalive_py.net import Address, Endpoint, Family, Protocol
from keepalive_py.problem import Problem, Severity

# The link kind of each default tunnel device. Any interface of that kind can be the end of the tunnel.
TUNNEL_KINDS: Final = {
    "tunl0": "ipip",
    "sit0": "sit",
    "gre0": "gre",
    "ip6gre0": "ip6gre",
    "ip6tnl0": "ip6tnl",
}
MAX_LOCAL_ADDRESSES: Final = 64
# The steps whose failure proves nothing if a DNAT rule on this host may redirect the packets.
STEPS_BYPASSED_BY_DNAT: Final = (Step.ADDRESS, Step.ARP, Step.LISTENER)


@dataclass(frozen=True, slots=True, kw_only=True)
class Role:
    """The role that this host should have: it is `server` of the service at `virtual`."""

    virtual: Endpoint
    protocol: Protocol
    server: Server
    nodes: Sequence[Address] = ()  # the addresses of the load balancers
    local: Sequence[Address] = ()  # their local addresses for FULLNAT
    has_bgp: bool = False  # the nodes announce their local addresses
    toa: Sequence[str] = ()  # the names of the modules and programs that read client addresses here
    expects_toa: bool = False  # the nodes send client addresses
    sent_kind: int = 0  # the number of the nodes' TCP option; 0 if it is unknown
    read_kinds: Collection[int] = ()  # the numbers of the options that the eBPF program reads

    @property
    def target(self) -> Endpoint:
        """The destination of the packets that arrive. The unspecified address stands for any of this host."""
        return self.server.endpoint if self.server.forwarding in TRANSLATED else self.virtual

    def __str__(self) -> str:
        return f"{self.protocol.name} {self.virtual}"


def examine(host: Host, role: Role) -> Report:
    """Return the report on how well this host fits `role`. Raises KeepaliveError, OSError."""
    findings = [passed(Step.CONFIGURATION, f"a real server for {role.server.forwarding.value}")]
    if role.server.forwarding is Forwarding.TUN:
        findings += _tunnel(host, role)
    if role.server.forwarding not in TRANSLATED:
        findings += [_address(host, role), _arp(host, role)]
    firewall, redirect = _firewall(host, role)
    findings += [firewall, _listener(role), _return_path(host, role), _client_address(role)]
    if redirect:  # the packets then need neither the address nor a listener on it
        note = f"{redirect} may take the packets elsewhere; the doctor on a node sees the result"
        for index, finding in enumerate(findings):
            if finding.outcome is Outcome.CRITICAL and finding.step in STEPS_BYPASSED_BY_DNAT:
                findings[index] = untested(finding.step, note)
    return Report(str(role), findings)


def _critical(step: Step, role: Role, kind: str, what: str, evidence: str, remedy: str) -> Finding:
    return failed(step, Problem(kind, what, str(role), evidence, remedy, Severity.CRITICAL))


def _tunnel(host: Host, role: Role) -> Iterator[Finding]:
    server = role.server
    vip = role.virtual.address
    kind = TUNNEL_KINDS[tunnel_device(server, vip)]
    command = tunnel_command(server, vip)
    links = [link for link in host.links.values() if link.kind == kind and link.is_up]
    if not links:
        yield _critical(
            Step.TUNNEL, role, "no_tunnel", "there is no tunnel endpoint", f"no {kind} is up", command
        )
        return
    if server.tunnel.type is TunnelType.GUE and all(
        listener.endpoint.port != server.tunnel.port for listener in listeners(Protocol.UDP)
    ):
        evidence = f"UDP port {server.tunnel.port} is closed"
        yield _critical(Step.TUNNEL, role, "no_tunnel", "there is no endpoint for GUE", evidence, command)
    if vip.version == 4 and all(_filters_sources(host, link) for link in links):
        name = links[0].name
        values = ", ".join(
            f"{link_setting(Family.INET, scope, 'rp_filter')} for {scope}" for scope in ("all", name)
        )
        remedy = sysctl_command(Family.INET, "rp_filter", 0, "all", name)
        what = "rp_filter drops what comes through the tunnel"
        yield _critical(Step.TUNNEL, role, "tunnel_filtered", what, f"it is {values}", remedy)
    # The report shows the worst finding of a step, so a failure above hides this one.
    yield passed(Step.TUNNEL, f"{links[0].name} is up, and accepts any source")


def _filters_sources(host: Host, link: Link) -> bool:
    """Return whether rp_filter drops the packets of clients that arrive on a tunnel device.

    The strict mode 1 does. The loose mode 2 does too if the device has no IPv4 address
    (net/ipv4/fib_frontend.c).
    """
    mode = max(link_setting(Family.INET, name, "rp_filter") for name in ("all", link.name))
    return mode == 1 or (
        mode > 1
        and not any(ifindex == link.ifindex and assigned.version == 4 for ifindex, assigned in host.addresses)
    )


def _address(host: Host, role: Role) -> Finding:
    vip = role.virtual.address
    if host.is_local(vip):
        return passed(Step.ADDRESS, f"{vip} is on this host")
    device = tunnel_device(role.server, vip) if role.server.forwarding is Forwarding.TUN else "lo"
    what = "this host lacks the virtual address"
    remedy = hidden_address_command(vip, device)
    return _critical(Step.ADDRESS, role, "server_lacks_address", what, f"no interface has {vip}", remedy)


def _arp(host: Host, role: Role) -> Finding:
    vip = role.virtual.address
    subnet = host.subnet_of(role.virtual.address)
    if subnet is None:
        return passed(Step.ARP, f"{vip} is in no subnet of this host")
    link = subnet[0]
    what = "this host answers ARP for the virtual address, so clients can bypass the nodes"
    with contextlib.suppress(KeepaliveError, OSError), contextlib.closing(KernelRuleset()) as ruleset:
        if vip.version == 4 and ruleset.arp_tables():
            return untested(Step.ARP, "there are firewall rules for ARP; the doctor on a node asks this host")
    ignore = max(link_setting(Family.INET, scope, "arp_ignore") for scope in ("all", link.name))
    announce = max(link_setting(Family.INET, scope, "arp_announce") for scope in ("all", link.name))
    for index, assigned in host.addresses:
        if assigned.ip == vip and index == link.ifindex:
            remedy = f"ip address del {assigned} dev {shlex.quote(link.name)}"
            remedy += f"; {hidden_address_command(vip, 'lo')}"
            return _critical(Step.ARP, role, "server_answers_arp", what, f"{vip} is on {link.name}", remedy)
    if vip.version == 4 and ignore not in SILENT_ARP:
        return _critical(Step.ARP, role, "server_answers_arp", what, f"arp_ignore is {ignore}", ARP_REMEDY)
    if vip.version == 4 and announce != 2:  # with 2, ARP requests ignore the source of the waiting packet
        what = "the ARP requests of this host can claim the virtual address"
        return failed(
            Step.ARP,
            Problem("server_announces_arp", what, str(role), f"arp_announce is {announce}", ARP_REMEDY),
        )
    return passed(Step.ARP, f"{link.name} does not claim {vip}")


def _firewall(host: Host, role: Role) -> tuple[Finding, str]:
    """Return the finding, and the name of a rule that may translate the destination."""
    target = role.target
    try:
        with contextlib.closing(KernelRuleset()) as ruleset:
            packet = Packet(
                family=target.family, protocol=role.protocol, tcp_flags=SYN, target_port=target.port,
                target=None if target.address.is_unspecified else target.address,
                state=None if ruleset.may_skip_tracking else NEW,
            )  # fmt: skip
            redirect = translating_rule(ruleset, packet)
            if not redirect:
                packet = replace(packet, status=0)  # so `ct status dnat accept` does not admit it
            hooks = (Hook.PREROUTING,) if redirect else (Hook.PREROUTING, Hook.INPUT)
            for hook in hooks:
                if drop := dropped_from_outside(ruleset, host, hook, packet):
                    problem = firewall_problem(
                        ruleset, drop, packets_like(packet), "the packets of clients", str(role)
                    )
                    return failed(Step.FIREWALL, problem), redirect
    except (KeepaliveError, OSError) as error:
        return untested(Step.FIREWALL, str(error)), ""
    return firewall_result(target.family), redirect


def _listener(role: Role) -> Finding:
    target = role.target
    if role.protocol not in LISTENING or not target.port:
        return untested(Step.LISTENER, "the test needs a service with a single TCP or UDP port")
    bound = [
        listener.endpoint for listener in listeners(role.protocol) if listener.endpoint.port == target.port
    ]
    is_direct_udp = role.protocol is Protocol.UDP and role.server.forwarding not in TRANSLATED
    for endpoint in bound:
        # The socket listens on all addresses. `::` also takes IPv4, whereas 0.0.0.0 does not take IPv6.
        is_wildcard = endpoint.address.is_unspecified and endpoint.address.version >= target.address.version
        # The server's own address is not known, so a socket on any address but the loopback will do.
        is_any = (
            target.address.is_unspecified
            and endpoint.family is target.family
            and not endpoint.address.is_loopback
        )
        # With DR and TUN, answers must come from the virtual address. A UDP socket on all addresses may
        # answer from the host's own, so only a socket on the virtual address is certain to work.
        if is_wildcard and is_direct_udp and target not in bound:
            note = f"a socket listens on {endpoint}, but clients ignore its answers unless they come from "
            return untested(Step.LISTENER, f"{note}{target.address}: let the application bind that address")
        if is_wildcard or is_any or endpoint == target:
            return passed(Step.LISTENER, f"a socket listens on {endpoint}")
    wanted = f"port {target.port}" if target.address.is_unspecified else str(target)
    evidence = f"only {', '.join(map(str, bound))} has the port" if bound else "no socket has the port"
    remedy = f"let the application listen on {wanted}, or on all addresses"
    return _critical(Step.LISTENER, role, "not_listening", f"nothing listens on {wanted}", evidence, remedy)


def _return_path(host: Host, role: Role) -> Finding:
    method = role.server.forwarding
    if method is Forwarding.FNAT:
        return _routes_to_local_addresses(host, role)
    route = host.route(ANY_CLIENT[role.virtual.family])  # an address that only a default route should cover
    if route is None:
        gateway = role.nodes[0] if role.nodes and method is Forwarding.NAT else "GATEWAY"
        remedy = f"ip route replace default via {gateway}"
        what = "only clients of some networks get answers"
        return failed(
            Step.RETURN_PATH, Problem("no_return_route", what, str(role), "there is no default route", remedy)
        )
    evidence = f"the default route is {route}"
    leads_through_node = route.gateway in (*role.nodes, role.virtual.address)
    if method is not Forwarding.NAT:
        if not leads_through_node:
            return passed(Step.RETURN_PATH, evidence)
        what = "the answers go through the node, which drops packets that come from its own address"
        return _critical(
            Step.RETURN_PATH, role, "answers_lost", what, evidence, "ip route replace default via ROUTER"
        )
    if leads_through_node:
        return passed(Step.RETURN_PATH, evidence)
    nodes_on_link = [node for node in role.nodes if host.subnet_of(node)]
    if not nodes_on_link:
        return untested(Step.RETURN_PATH, f"{evidence}, and has to lead through the node: see --node")
    what = "the answers do not go through the node, which NAT needs"
    remedy = f"ip route replace default via {nodes_on_link[0]}"
    return _critical(Step.RETURN_PATH, role, "no_return_route", what, evidence, remedy)


def _routes_to_local_addresses(host: Host, role: Role) -> Finding:
    if not role.local:
        return untested(Step.RETURN_PATH, "the local addresses are not known; run the doctor on a node")
    for address in role.local[:MAX_LOCAL_ADDRESSES]:
        if host.route(address) is None:
            what = "there is no route to a local address"
            remedy = routes_command(role.local, "NODE")
            if role.has_bgp:  # a static route would not follow the local addresses to another node
                remedy = "start the routing daemon of this host, or restore its route to the switches"
            return _critical(Step.RETURN_PATH, role, "no_return_route", what, str(address), remedy)
    return passed(Step.RETURN_PATH, "there are routes to the local addresses")


def _option_kind(role: Role) -> Finding:
    """Compare the number of the TCP option in which the nodes send client addresses with those read here.

    Only the eBPF program tells which numbers it reads. With a kernel module, a mismatch cannot be proven.
    """
    readers = ", ".join(role.toa)
    if role.sent_kind in role.read_kinds:
        return passed(Step.CLIENT_ADDRESS, f"the TCP option {role.sent_kind} is read by: {readers}")
    # `toa` names the eBPF program, if it is loaded, and the modules. So any further name is a module.
    programs = 1 if role.read_kinds else 0
    has_module = len(role.toa) > programs
    if has_module or not role.sent_kind:
        note = f"a TCP option is read by: {readers}; it has to have the nodes' `option_kind`"
        return untested(Step.CLIENT_ADDRESS, note)
    what = "applications see the nodes as their clients"
    numbers = ", ".join(map(str, sorted(role.read_kinds)))
    evidence = f"the nodes send the TCP option {role.sent_kind}, and the program reads {numbers}"
    remedy = f"add `option_kind {role.sent_kind}` to the module in toa.conf, and run keepalive-ctl toa load"
    return failed(Step.CLIENT_ADDRESS, Problem("toa_not_read", what, str(role), evidence, remedy))


def _client_address(role: Role) -> Finding:
    if role.server.forwarding is not Forwarding.FNAT:
        return untested(
            Step.CLIENT_ADDRESS,
            "the forwarding method keeps the address; run the doctor on a node to test its NAT rules",
        )
    if role.toa:
        return _option_kind(role)
    if not role.expects_toa:
        return passed(
            Step.CLIENT_ADDRESS, "applications see the local addresses of the nodes: no TOA is loaded"
        )
    what = "applications see the nodes as their clients"
    evidence = "neither a TOA module nor the program is loaded"
    return failed(
        Step.CLIENT_ADDRESS, Problem("toa_not_read", what, str(role), evidence, "keepalive-ctl toa load")
    )

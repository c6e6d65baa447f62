"""Finds other hosts that answer ARP or neighbour discovery for a virtual or local address.

Such a host is called an owner of the address, and takes its traffic away from this node. The doctor sends the
`questions` with its probes, and `second_owners` evaluates the answers, which are in `prober.claims`.

`service.local` has the local addresses of FULLNAT. In contrast, `host.is_local` says that this node has an
address, of whatever kind.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import islice

from keepalive_py.diagnosis.network_remedies import ARP_REMEDY
from keepalive_py.diagnosis.node_checks import MAX_LOCAL_ADDRESSES
from keepalive_py.diagnosis.prober import Prober, WhoHas
from keepalive_py.diagnosis.report import Finding, Step, failed
from keepalive_py.diagnosis.services import ManagedAddresses, Service
from keepalive_py.kernel.host_network import Host
from keepalive_py.net import Address
from keepalive_py.problem import Problem, Severity


def questions(host: Host, service: Service) -> Iterator[WhoHas]:
    """Yield an ARP question for each address of the service that lies in a subnet of this node."""
    for address in (service.address, *islice(service.local, MAX_LOCAL_ADDRESSES)):
        if address is None:
            continue
        # Ask from another address of this node. An owner would ignore a question whose source is its own
        # address, as forged.
        subnet = host.subnet_of(address, without_itself=True)
        if subnet:
            link, own = subnet
            yield WhoHas(address, own.ip, link.name)


def moving_remedy(address: Address, *, is_multicast: bool = False) -> str:
    """Return the remedy for an address of VRRP, whose other owner may be a peer that hears no adverts."""
    advice = "compare interface, and unicast_peer if there is one"
    if is_multicast:
        advice = "compare interface, add unicast_peer on all nodes if the network drops multicast"
    return (
        f"remove {address} from that host; if it is the other node, {advice}, and"
        " let IP protocol 112 pass its firewall and the network"
    )


def second_owners(
    host: Host,
    service: Service,
    prober: Prober,
    neighbours: Mapping[tuple[int, Address], bytes],
    managed: ManagedAddresses,
) -> Iterator[Finding]:
    """Yield a finding for each other host that should not have answered.

    If this node does not have an address, one other owner is normal: it is the node that serves now. But a
    real server must never answer for the virtual address.
    `neighbours` is the kernel's neighbour table: hardware addresses by interface and address.
    `managed` has the addresses that VRRP or the BGP announcer adds and removes.
    """
    own_macs = {link.mac for link in host.links.values()}
    server_addresses = {server.endpoint.address for server in service.servers}
    server_by_mac = {mac: address for (_, address), mac in neighbours.items() if address in server_addresses}
    for address, _, interface in questions(host, service):
        owners = sorted({claim.mac for claim in prober.claims.get(address, ())} - own_macs)
        is_on_link_here = any(
            own.ip == address and not host.links[index].is_loopback for index, own in host.addresses
        )
        has_single_other_owner = len(owners) == 1 and not is_on_link_here
        if has_single_other_owner and address in managed and any(map(host.is_local, server_addresses)):
            continue  # the nodes of a pair are also the servers, and the owner is the master
        for mac in owners:
            evidence = f"{mac.hex(':')} on {interface} claims {address}"
            if mac in server_by_mac and address == service.address:
                kind = "server_answers_arp"
                what = "a server answers ARP for the virtual address, so clients can go to it past this node"
                evidence += f", and has {server_by_mac[mac]}"
                # Whatever the settings, a host answers for the addresses of the interface that is asked.
                move = f"move {address} to lo"
                fix = f"{ARP_REMEDY}  # and {move}, if it is not there" if address.version == 4 else move
                remedy = f"on the server: {fix}"
            elif len(owners) > 1 or host.is_local(address):
                kind = "second_owner"
                role = "local" if address in service.local else "virtual"
                what = f"another host has the {role} address"
                if address in managed:
                    remedy = moving_remedy(address)
                else:
                    remedy = f"remove {address} from that host, or use another address"
            else:
                continue  # the only owner, of an address that this node does not have
            problem = Problem(kind, what, str(service.key), evidence, remedy, Severity.CRITICAL)
            yield failed(Step.ADDRESS, problem)

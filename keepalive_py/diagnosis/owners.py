"""Find other hosts that answer ARP or neighbour discovery for a virtual or local address."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import islice

from keepalive_py.diagnosis.node_checks import MAX_LOCAL_ADDRESSES
from keepalive_py.diagnosis.path_checks import ARP_REMEDY
from keepalive_py.diagnosis.prober import Prober, WhoHas
from keepalive_py.diagnosis.report import Finding, Step, failed
from keepalive_py.diagnosis.services import ManagedAddresses, Service
from keepalive_py.kernel.host_network import Host
from keepalive_py.net import Address
from keepalive_py.problem import Problem, Severity


def questions(host: Host, service: Service) -> Iterator[WhoHas]:
    for address in (service.address, *islice(service.local, MAX_LOCAL_ADDRESSES)):
        # An owner would take a question from the address itself for a forgery.
        if address is not None and (subnet := host.subnet_of(address, without_itself=True)):
            yield WhoHas(address, subnet[1].ip, subnet[0].name)


def moving_remedy(address: Address) -> str:
    """The other owner of an address of VRRP may be a node that hears no adverts."""
    return (
        f"remove {address} from that host; if it is the other node, compare unicast_peer and interface, and"
        " let IP protocol 112 pass its firewall and the network"
    )


def second_owners(
    host: Host,
    service: Service,
    prober: Prober,
    neighbours: Mapping[tuple[int, Address], bytes],
    managed: ManagedAddresses,
) -> Iterator[Finding]:
    """One owner is right for an address that this node does not have, unless that is a real server. Where the
    nodes of a pair are the servers, it is the master."""
    own = {link.mac for link in host.links.values()}
    addresses = {server.endpoint.address for server in service.servers}
    servers = {mac: address for (_, address), mac in neighbours.items() if address in addresses}
    for address, _, interface in questions(host, service):
        macs = sorted({claim.mac for claim in prober.claims.get(address, ())} - own)
        is_here = any(
            each.ip == address and not host.links[index].is_loopback for index, each in host.addresses
        )
        if len(macs) == 1 and address in managed and not is_here and any(map(host.is_local, addresses)):
            continue
        for mac in macs:
            evidence = f"{mac.hex(':')} on {interface} claims {address}"
            if mac in servers and address == service.address:
                kind, evidence = "server_answers_arp", f"{evidence}, and has {servers[mac]}"
                what = "a server answers ARP for the virtual address, so clients can go to it past this node"
                remedy = "on the server: " + (ARP_REMEDY if address.version == 4 else f"move {address} to lo")
            elif len(macs) > 1 or host.is_local(address):
                kind, remedy = "second_owner", f"remove {address} from that host, or use another address"
                remedy = moving_remedy(address) if address in managed else remedy
                what = f"another host has the {'local' if address in service.local else 'virtual'} address"
            else:
                continue
            yield failed(
                Step.ADDRESS, Problem(kind, what, str(service.key), evidence, remedy, Severity.CRITICAL)
            )

"""Finds blockers: causes that certainly keep this node from forwarding a service. Pure.

The node gives up a virtual address only if all its services have a blocker, and no local program uses it.
`component` gathers the `HostFaults`, and passes the resulting `Fitness` to the node. The doctor also uses
`cut_off_servers` and `clients_certainly_fail`.

`ManagedAddresses` are the addresses that VRRP and the announcer add and remove. `named` are those that the
configuration lists singly, and `vips` are the announcer's `vip` blocks. A listener `takes` an address if it
is bound to it or to a wildcard.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from keepalive_py.config.keywords.forwarding import TRANSLATED
from keepalive_py.config.model import Config, Forwarding
from keepalive_py.dataplane.fullnat.sysctl import FORWARDING, dotted
from keepalive_py.dataplane.interface import StepError
from keepalive_py.diagnosis.services import ManagedAddresses, Server, Service
from keepalive_py.kernel.listeners import Listener
from keepalive_py.net import Address, Family, Protocol, family_of
from keepalive_py.node.addresses import Fitness
from keepalive_py.plan.steps import AddDestination, AddLocalAddress, AddService
from keepalive_py.plan.table import ServiceKey, Table
from keepalive_py.problem import Problem, Severity

# The ports of programs that any host may run: SSH, DHCP, RPC, NTP, SNMP, BGP, BFD, node_exporter. Such a
# listener on all addresses does not show that a virtual address is in use.
HOST_PORTS: Final = frozenset((22, 68, 111, 123, 161, 179, 546, 3784, 3785, 4784, 9100))
FIRST_EPHEMERAL_PORT: Final = 32768
CLOSED: Final = "its services are closed, because their clients would bypass the firewall"
NO_ROUTE: Final = "this node has no default route to the clients"


@dataclass(frozen=True, slots=True, kw_only=True)
class HostFaults:
    """The facts about the node from which blockers follow. The default is a node without any fault."""

    no_dataplane_reason: str = ""  # why there is no dataplane
    forwarding_off: frozenset[Family] = frozenset()  # the families that the kernel does not forward
    routed_methods: frozenset[Forwarding] = TRANSLATED  # the methods that need the kernel's forwarding
    refusals: Mapping[ServiceKey, Mapping[type, str]] = field(default_factory=dict)  # `refusals_by_service`
    closed: frozenset[ServiceKey] = frozenset()  # the services that the fallback to nftables keeps closed
    has_ipvs: bool = False
    listeners: frozenset[Listener] = frozenset()  # the sockets for which `may_serve_clients` holds
    used_locally: frozenset[ServiceKey] = frozenset()  # services of which this node is itself a client
    # The families without a default route, as far as `default_routes.is_required` asks for one.
    lacking_default_route: frozenset[Family] = frozenset()
    # The families that have lost no packet since forwarding went off.
    families_without_drops: frozenset[Family] = frozenset()


def may_serve_clients(listener: Listener) -> bool:
    """Return whether a listening socket may be an application's, as opposed to one that every host has.

    For TCP, 0.0.0.0:80 and 192.0.2.1:22 count, whereas 0.0.0.0:22 and 0.0.0.0:40000 do not.
    """
    address = listener.endpoint.address
    port = listener.endpoint.port
    # A high port is usually chosen by the kernel. It counts only for TCP that is bound to one address.
    if port >= FIRST_EPHEMERAL_PORT:
        return listener.protocol is Protocol.TCP and not address.is_unspecified
    is_host_program = port in HOST_PORTS and address.is_unspecified
    return not is_host_program


def translated_families(config: Config) -> set[Family]:
    """Return the families that have NAT or FULLNAT."""
    families = set()
    for vs in config.virtual_servers:
        for rs in vs.real_servers:
            if rs.forwarding in TRANSLATED:
                families.add(rs.endpoint.family)
                # Only a group can have servers of both families, so otherwise the first server suffices.
                if vs.group is None:
                    break
    return families


def is_shared(service: Service, listeners: Iterable[Listener]) -> bool:
    """Return whether a program listens on the address, which may be all that its clients want."""
    return service.address is not None and any(listener.takes(service.address) for listener in listeners)


def local_program_at(address: Address, managed: ManagedAddresses, faults: HostFaults) -> Listener | None:
    """Return a local program that serves clients on `address`, or None.

    The node keeps an address for such a program, even if it cannot forward the address's virtual servers.

    - VRRP often moves an address for a program that listens on all addresses, so such a program counts.
    - An address that BGP announces exists for its virtual servers, and a listener on all addresses is more
      likely an agent of the host. There a program counts only if it is bound to the address itself, and if
      the node has the default route for its answers.
    - If there is no dataplane, no program counts.
    """
    if faults.no_dataplane_reason:
        return None
    listeners = [listener for listener in faults.listeners if listener.takes(address)]
    if managed.is_announced_by_bgp(address):
        if family_of(address) in faults.lacking_default_route:
            return None
        listeners = [listener for listener in listeners if listener.endpoint.address == address]
    return min(listeners, key=lambda listener: listener.endpoint.port, default=None)


def kept_address_problems(
    blockers: Iterable[tuple[ServiceKey, str]], managed: ManagedAddresses, faults: HostFaults
) -> Iterator[Problem]:
    """Yield the addresses that BGP goes on announcing only because of a program."""
    # The addresses that would be given up if there were no programs.
    blocked = fitness(blockers, managed, replace(faults, listeners=frozenset())).blockers
    for address, reason in blocked.items():
        listener = local_program_at(address, managed, faults)
        if listener is not None and managed.is_announced_by_bgp(address):
            what = "stays announced for a local program, although this node cannot forward its services"
            evidence = f"{reason}; the program listens on {listener.protocol.name} {listener.endpoint}"
            remedy = "fix that cause, or drain the address"
            yield Problem("address_kept", what, f"VIP {address}", evidence, remedy)


def refusals_by_service(refusals: Iterable[StepError], table: Table) -> dict[ServiceKey, dict[type, str]]:
    """Return the reasons of the refused table changes that make a service unusable, by service and step type.

    A refusal counts only if it leaves the table without the service, without any server of the service, or
    without any of its local addresses.
    """
    result: dict[ServiceKey, dict[type, str]] = {}
    for refusal in refusals:
        step = refusal.step
        match step:  # each case that counts binds `key`
            case AddService(service) if service.key not in table:
                key = service.key
            case AddDestination(key) if key in table and not table[key].destinations:
                pass
            case AddLocalAddress(key) if key in table and not table[key].local_addresses:
                pass
            case _:
                continue
        result.setdefault(key, {}).setdefault(type(step), refusal.hint or f"`{step}` was refused")
    return result


def cut_off_servers(
    service: Service, faults: HostFaults, is_local: Callable[[Address], bool]
) -> list[Server]:
    """Return the servers whose answers are lost because IP forwarding is off.

    A service that this node itself uses is exempt as long as no packet has been dropped for that reason: it
    may have only local clients, which need no forwarding.
    """
    if service.key.family not in faults.forwarding_off:
        return []
    if service.key in faults.used_locally and service.key.family in faults.families_without_drops:
        return []
    routed = (server for server in service.servers if server.forwarding in faults.routed_methods)
    return [server for server in routed if not is_local(server.endpoint.address)]


def clients_certainly_fail(service: Service, faults: HostFaults, cut_off: Sequence[Server]) -> bool:
    """Return whether the clients of the servers `cut_off`, the result of `cut_off_servers`, certainly fail.

    The exception is UDP with NAT in IPVS: IPVS delivers the requests even while forwarding is off, and the
    protocol may need no answers. It does not apply to FULLNAT, which the dataplane refuses to set up then.
    """
    is_one_way = faults.has_ipvs and service.key.protocol not in (Protocol.TCP, Protocol.SCTP)
    if is_one_way and any(server.forwarding is Forwarding.NAT for server in cut_off):
        return False
    return bool(cut_off)


def forwarding_problem(service: Service, *, is_certain: bool = True) -> Problem:
    name = dotted(FORWARDING[service.key.family])
    what = "forwarding is off, so the answers of NAT and FULLNAT servers do not reach other hosts"
    severity = Severity.CRITICAL if is_certain else Severity.WARNING
    remedy = f"sysctl -w {name}=1"
    if service.key.family is Family.INET6:  # with forwarding, the kernel deletes such a route
        remedy += " # if the default route has proto ra, first set accept_ra=2 for its interface"
    return Problem("forwarding_off", what, str(service.key), f"{name}=0", remedy, severity)


def blocker(service: Service, faults: HostFaults, cut_off: Sequence[Server]) -> str:
    """Return why no server of a service can be reached, or "". `cut_off` is the result of
    `cut_off_servers`."""
    # `table_key` differs from `key` if the kernel serves a whole group through one firewall mark.
    refused = faults.refusals.get(service.table_key, {})
    if faults.no_dataplane_reason:
        return faults.no_dataplane_reason
    if service.key in faults.closed:
        return CLOSED
    if clients_certainly_fail(service, faults, cut_off) and len(cut_off) == len(service.servers):
        return f"{dotted(FORWARDING[service.key.family])} is 0"
    methods = {server.forwarding for server in service.servers}
    if service.key.family in faults.lacking_default_route and methods and methods <= set(TRANSLATED):
        return NO_ROUTE
    if all(server.forwarding is Forwarding.FNAT for server in service.servers) and AddLocalAddress in refused:
        return refused[AddLocalAddress]
    return refused.get(AddService) or refused.get(AddDestination, "")


def fitness(
    blockers: Iterable[tuple[ServiceKey, str]],
    managed: ManagedAddresses,
    faults: HostFaults,
) -> Fitness:
    """Find the addresses on which every service has a blocker, and that no local program uses.

    `blockers` has each service with its blocker, or "" if it works.

    A service that is selected by a firewall mark has no address, unless a `vip` block names the mark. So:

    - A mark service that works may serve any address, and keeps all addresses of its family in use.
    - A mark service with a blocker counts against the addresses whose `vip` block names it. It counts against
      the other managed addresses only if there is no dataplane at all.
    """
    no_dataplane_reason = faults.no_dataplane_reason
    reasons: dict[Address, list[str]] = {}
    mark_blockers: dict[Family, dict[int, str]] = {family: {} for family in Family}
    for key, reason in blockers:
        if key.endpoint is None:
            mark_blockers[key.family][key.fwmark] = reason
        else:
            reasons.setdefault(key.endpoint.address, []).append(reason)
    for vip in managed.vips:
        blocker_by_mark = mark_blockers[family_of(vip.address)]
        for name in vip.services:
            if name.protocol is None and name.fwmark in blocker_by_mark:
                reasons.setdefault(vip.address, []).append(blocker_by_mark[name.fwmark])
    if no_dataplane_reason:
        for address in managed.named:
            if mark_blockers[family_of(address)]:
                reasons.setdefault(address, [no_dataplane_reason])

    def is_in_use(address: Address) -> bool:
        has_working_service = "" in reasons.get(address, ())
        has_working_mark = "" in mark_blockers[family_of(address)].values()
        return (
            has_working_service or has_working_mark or local_program_at(address, managed, faults) is not None
        )

    in_use = frozenset(filter(is_in_use, {*reasons, *managed.named}))
    blocked = {address: texts[0] for address, texts in reasons.items() if address not in in_use}
    return Fitness(blocked, in_use, bool(no_dataplane_reason))

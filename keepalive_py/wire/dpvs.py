"""Services and real servers as JSON for the agent of DPVS. Pure.

DPVS is a load balancer in user space, and its *agent* (dpvs-agent) is the REST server that configures it.

- The name of a service is ADDRESS-PORT-PROTOCOL, which is part of the URL's path.
- The agent omits zero and empty values from its answers, so the decoders supply defaults.
- The agent would silently use `wrr` for an unknown scheduler and TCP for an unknown protocol, so both are
  refused here.

The encoders raise `Inexpressible`, or its subclass `OutOfRange`, for a setting that the agent cannot take.
The decoders raise `WireError` for a malformed answer, and its subclass `Foreign` for a valid entry of a kind
that only other programs create.

Standards: tools/dpvs-agent/dpvs-agent-api.yaml of iqiyi/dpvs (base path /v2).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from keepalive_py.config.blocks.dpvs import DpvsAgent
from keepalive_py.config.model import Forwarding, SchedulerFlag, Tunnel
from keepalive_py.errors import WireError
from keepalive_py.kernel.codecs.ipvs import Foreign, Inexpressible, OutOfRange
from keepalive_py.net import Address, Endpoint, Family, Protocol, family_of, parse_address
from keepalive_py.plan.steps import (
    AddDestination,
    AddLocalAddress,
    AddService,
    DeleteDestination,
    DeleteLocalAddress,
    DeleteService,
    EditDestination,
    EditService,
    Step,
)
from keepalive_py.plan.table import Destination, Service, ServiceKey, ServiceOptions

Json = dict[str, Any]

SERVICES: Final = "/v2/vs"
# Without `healthcheck=true`, the agent answers from its own cached copy instead of reading DPVS's table.
TABLE: Final = f"{SERVICES}?healthcheck=true&stats=true"
FIRST_DEVICE: Final = "dpdk0"
MAX_WEIGHT: Final = 32767  # the agent takes 16 bits, and DPVS reads them as a signed number
MAX_UINT32: Final = 0xFFFFFFFF
SCHEDULERS: Final = ("rr", "wrr", "wlc", "conhash")
MODE_BY_FORWARDING: Final = {
    Forwarding.FNAT: "FNAT", Forwarding.NAT: "NAT", Forwarding.DR: "DR", Forwarding.TUN: "TUNNEL",
}  # fmt: skip
FORWARDING_BY_MODE: Final = {"MASQ": Forwarding.NAT} | {
    mode: method for method, mode in MODE_BY_FORWARDING.items()
}
PROXY_NUMBERS: Final = {1: "v1", 2: "v2", 17: "v1-insecure", 18: "v2-insecure"}
# The netmask for persistence by single client. As in IPVS, it is a mask for IPv4 and a length for IPv6.
HOST_NETMASK: Final = {Family.INET: MAX_UINT32, Family.INET6: 128}
# Options that dpvs-agent 1.10.2 accepts but never reports, with the names that they would have in an answer.
UNTOLD: Final = {"proxy_protocol": "ProxyProto", "bps": "Bps", "limit_proportion": "LimitProportion"}
MAX_SERVERS: Final = 256  # in one request


@dataclass(frozen=True, slots=True)
class Request:
    """A request to the agent, and the steps that it executes."""

    method: str
    path: str
    body: Json | None
    steps: tuple[Step, ...]


class DeviceAddress(NamedTuple):
    """An address on a device of DPVS.

    `has_ports` is set for a local address of FULLNAT, for which DPVS must create a pool of source ports.
    """

    device: str
    address: Address
    has_ports: bool = False

    @property
    def path(self) -> str:
        return f"{device_path(self.device)}/addr" + ("?sapool=true" if self.has_ports else "")

    @property
    def body(self) -> Json:
        return {"addr": f"{self.address}/{self.address.max_prefixlen}"}


class NetworkEntry(NamedTuple):
    """An `address` or `route` of the configuration, as the agent takes it."""

    text: str  # its name in messages
    device: str
    family: Family
    is_route: bool
    body: Json

    @property
    def path(self) -> str:
        return f"{device_path(self.device)}/{'route' if self.is_route else 'addr'}"


# ---------------------------------------------------------------- to the agent


def network_entries(agent: DpvsAgent) -> Iterator[NetworkEntry]:
    """Yield the addresses of DPVS itself, then its routes."""
    device = agent.device or FIRST_DEVICE
    for address in agent.addresses:
        body = {"addr": str(address.interface)}
        family = family_of(address.interface.ip)
        text = f"the address {address.interface}"
        yield NetworkEntry(text, address.device or device, family, is_route=False, body=body)
    for route in agent.routes:
        body = {"dst": str(route.network), "gateway": str(route.gateway)}
        family = family_of(route.gateway)
        text = f"the route to {route.network}"
        yield NetworkEntry(text, route.device or device, family, is_route=True, body=body)


def changes_limit(before: Service, after: Service) -> bool:
    """Return whether `limit_proportion` differs. 0 and 100 both mean no limit."""
    return before.options.limit_proportion % 100 != after.options.limit_proportion % 100


def device_path(device: str) -> str:
    return f"/v2/device/{quote(device, safe='')}"


def name_of(key: ServiceKey) -> str:
    """Return the agent's name of a service. Raises Inexpressible."""
    if key.endpoint is None or key.protocol is None:
        raise Inexpressible("DPVS's agent knows services by address only, not by firewall mark")
    if key.protocol not in (Protocol.TCP, Protocol.UDP):
        raise Inexpressible("DPVS's agent knows TCP and UDP only")
    return f"{key.endpoint.address}-{key.endpoint.port}-{key.protocol.name.lower()}"


def request(step: Step, device: str = "") -> Request:
    """Encode a step. `device` is for local addresses without an interface. Raises Inexpressible."""
    key = step.service.key if isinstance(step, AddService | EditService) else step.key
    path = f"{SERVICES}/{name_of(key)}"
    match step:
        case AddService(service) | EditService(service):
            return Request("PUT", path, service_body(service), (step,))
        case DeleteService():
            return Request("DELETE", path, None, (step,))
        case AddDestination(_, destination) | EditDestination(_, destination):
            return Request("PUT", f"{path}/rs", {"Items": [server_body(destination)]}, (step,))
        case DeleteDestination(_, endpoint):
            body = {"ip": str(endpoint.address), "port": endpoint.port, "weight": 0}
            return Request("DELETE", f"{path}/rs", {"Items": [body]}, (step,))
        case AddLocalAddress(_, address, interface) | DeleteLocalAddress(_, address, interface):
            method = "PUT" if isinstance(step, AddLocalAddress) else "DELETE"
            body = local_body(address, key.family, interface or device)
            return Request(method, f"{path}/laddr", body, (step,))
    raise TypeError(step)


def merge_requests(requests: Iterable[Request]) -> Iterator[Request]:
    """Merge consecutive requests with the same method for real servers of one service, up to MAX_SERVERS.

    For example, PUT a, PUT b, DELETE c, PUT d become PUT [a, b], DELETE [c], PUT [d].
    """
    pending: Request | None = None
    for following in requests:
        if pending is not None and _are_mergeable(pending, following):
            pending_servers = (pending.body or {})["Items"]
            following_servers = (following.body or {})["Items"]
            body = {"Items": [*pending_servers, *following_servers]}
            pending = Request(pending.method, pending.path, body, (*pending.steps, *following.steps))
            continue
        if pending is not None:
            yield pending
        pending = following
    if pending is not None:
        yield pending


def _are_mergeable(one: Request, other: Request) -> bool:
    return (
        one.path.endswith("/rs")
        and (one.method, one.path) == (other.method, other.path)
        and len(one.steps) < MAX_SERVERS
    )


def service_body(service: Service) -> Json:
    """Encode a service. Raises Inexpressible."""
    _check_expressible(service)
    options = service.options
    body: Json = {
        "SchedName": service.scheduler,
        "Timeout": service.persistence_timeout,
        "ConnTimeout": options.established_timeout,
        "Bps": options.bps,
        "LimitProportion": options.limit_proportion,
        "SynProxy": options.syn_proxy,
        "ExpireQuiescent": options.expire_quiescent_conn,
        "Quic": options.quic,
        "ProxyProtocol": options.proxy_protocol or "disable",
    }
    if any(isinstance(value, int) and value > MAX_UINT32 for value in body.values()):
        raise OutOfRange("a number of the service has more than 32 bits")
    return body


def _check_expressible(service: Service) -> None:
    """Refuse values that the agent would ignore or replace. Raises Inexpressible."""
    if service.scheduler not in SCHEDULERS:
        raise Inexpressible(f"DPVS's agent has no scheduler {service.scheduler}: {', '.join(SCHEDULERS)}")
    if service.flags & ~SchedulerFlag.PERSISTENT:
        raise Inexpressible("DPVS's agent has no one-packet scheduling and no flags of schedulers")
    if service.persistence_engine:
        raise Inexpressible("DPVS has no persistence engines")
    if service.netmask != HOST_NETMASK[service.key.family]:
        raise Inexpressible("DPVS's agent knows persistence of single clients only, not of networks")


def server_body(destination: Destination) -> Json:
    """Encode a real server. Raises Inexpressible."""
    if not 0 <= destination.weight <= MAX_WEIGHT:
        raise OutOfRange(f"DPVS takes weights up to {MAX_WEIGHT}")
    if destination.endpoint.family is Family.INET6:
        raise Inexpressible("DPVS's agent lists IPv6 real servers without address, so they cannot be managed")
    if destination.u_threshold or destination.l_threshold:
        raise Inexpressible("DPVS's agent has no uthreshold and lthreshold")
    if destination.forwarding is Forwarding.TUN and destination.tunnel != Tunnel():  # the default is ipip
        raise Inexpressible("DPVS's agent knows ipip tunnels only")
    return {
        "ip": str(destination.endpoint.address),
        "port": destination.endpoint.port,
        "weight": destination.weight,
        "mode": MODE_BY_FORWARDING[destination.forwarding],
    }


def local_body(address: Address, family: Family, interface: str) -> Json:
    if address.version == 6 and family is Family.INET:
        raise OutOfRange("an IPv4 service needs IPv4 local addresses")
    if not interface:
        raise Inexpressible("DPVS must know the device of a local address: `device` in dpvs { }")
    return {"addr": str(address), "device": interface}


# ---------------------------------------------------------------- from the agent


def items(document: object) -> list[Json]:
    """Return the list in an answer, without the null entries for objects that the agent could not read."""
    if document is None:
        return []
    if not isinstance(document, dict):
        raise WireError("DPVS's agent: an object was expected")
    entries = document.get("Items") or []
    if not isinstance(entries, list):
        raise WireError("DPVS's agent: a list was expected")
    return [entry for entry in entries if isinstance(entry, dict)]


def count_null_items(document: object) -> int:
    """Return how many objects the agent could not read. Raises WireError."""
    readable = len(items(document))
    return len(document.get("Items") or []) - readable if isinstance(document, dict) else 0


def read_service(data: Json) -> Service:
    """Decode a service. Raises WireError, Foreign."""
    if data.get("Fwmark") or data.get("Proto") not in (Protocol.TCP, Protocol.UDP):
        raise Foreign("a service by mark, or of another protocol")
    try:
        endpoint = Endpoint(parse_address(data["Addr"]), int(data.get("Port", 0)))
        family = endpoint.family
        return Service(
            key=ServiceKey(family, Protocol(data["Proto"]), endpoint),
            scheduler=data.get("SchedName", ""),
            persistence_timeout=int(data.get("Timeout", 0)),
            netmask=int(data.get("Netmask", 0)) or HOST_NETMASK[family],
            options=_read_options(data),
        )
    except (KeyError, TypeError, ValueError) as error:
        raise WireError(f"DPVS's agent: not a service: {error!r}") from None


def _read_options(data: Json) -> ServiceOptions:
    return ServiceOptions(
        syn_proxy=data.get("SynProxy") == "true",
        established_timeout=int(data.get("ConnTimeout", 0)),
        bps=int(data.get("Bps", 0)),
        limit_proportion=int(data.get("LimitProportion", 0)),
        proxy_protocol=PROXY_NUMBERS.get(data.get("ProxyProto", 0), ""),
        quic=data.get("Quic") == "true",
        expire_quiescent_conn=data.get("ExpireQuiescent") == "true",
    )


def unreported_options(data: Json) -> list[str]:
    """Return the names of the ServiceOptions about which a service's JSON says nothing."""
    return [option for option, name in UNTOLD.items() if name not in data]


def read_servers(data: Json) -> Iterator[Destination]:
    """Yield the real servers of a service, the oldest first. Raises WireError, Foreign."""
    return (server for server, _ in read_servers_with_stats(data))


def read_servers_with_stats(data: Json) -> Iterator[tuple[Destination, Json | None]]:
    """Yield the real servers with their statistics. Servers that are listed without address are left out."""
    for entry in reversed(items(data.get("RSs"))):
        try:
            spec = entry["Spec"]
            if spec["mode"] not in FORWARDING_BY_MODE:
                raise Foreign(f"a real server by {spec['mode']}")
            if "ip" in spec:
                yield _read_server(spec), entry.get("Stats")
        except (KeyError, TypeError, ValueError) as error:
            raise WireError(f"DPVS's agent: not a real server: {error!r}") from None


def has_unnamed_servers(data: Json) -> bool:
    """Return whether the agent lists a server of this service without an address, as it does for IPv6.

    The service must be one that `read_servers` accepts.
    """
    return any("ip" not in entry["Spec"] for entry in items(data.get("RSs")))


def _read_server(spec: Json) -> Destination:
    return Destination(
        endpoint=Endpoint(parse_address(spec["ip"]), int(spec["port"])),
        forwarding=FORWARDING_BY_MODE[spec["mode"]],
        # An inhibited server gets no new connections, so it is read as weight 0. That differs from the wanted
        # weight, so the server is written again, which clears the flag.
        weight=0 if spec.get("inhibited") else int(spec["weight"]),
    )


def read_local(document: object) -> dict[Address, str]:
    """Return the local addresses in an answer with their devices. Raises WireError."""
    try:
        return {parse_address(entry["addr"]): str(entry.get("device", "")) for entry in items(document)}
    except (KeyError, TypeError, ValueError) as error:
        raise WireError(f"DPVS's agent: not a local address: {error!r}") from None

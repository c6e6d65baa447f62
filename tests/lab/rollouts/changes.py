"""The shared file of the cluster, and seeded changes of it."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

NODES = (1, 2, 3)
CLIENTS = ("10.1.0.2", "10.1.0.3", "10.1.0.4")
SERVERS = ("10.3.0.11", "10.3.0.12", "10.3.0.13")
PORTS = (80, 8080)  # on which the servers listen
HEALTH_PATHS = ("/", "/health")
BUSY_ADDRESSES = ("192.0.2.10", "192.0.2.11")  # clients use their port 80 all the time
IDLE_ADDRESS = "192.0.2.12"


@dataclass(frozen=True)
class Service:
    """A virtual server. `local_net` is the second byte of its local addresses: only 200 is routed."""

    address: str
    port: int = 80
    method: str = "FNAT"
    scheduler: str = "wrr"
    servers: tuple[str, ...] = SERVERS[:2]
    server_ports: tuple[int, ...] = (80, 80, 80)
    check_port: int = 0
    health_path: str = "/"
    weight: int = 1
    local_nets: tuple[int, ...] = (200,)
    allowed: str = ""
    denied: str = ""

    def text(self) -> str:
        name = f"{self.address}-{self.port}"
        lines = [f"local_address_group {name} {{"]
        for host, net in enumerate(self.local_nets, 1):
            lines += [f"@node{node} 10.{net}.{node}.{host}" for node in NODES]
        lines.append("}")
        settings = [f"lvs_method {self.method}", f"lvs_sched {self.scheduler}", "protocol TCP"]
        settings += ["delay_loop 1", "retry 1", "delay_before_retry 0.5", "connect_timeout 2"]
        if self.method == "FNAT":
            settings.append(f"laddr_group_name {name}")
        if self.allowed:
            lines += [f"allow_address_group {name} {{", self.allowed, "}"]
            settings.append(f"waddr_group_name {name}")
        if self.denied:
            lines += [f"deny_address_group {name} {{", self.denied, "}"]
            settings.append(f"daddr_group_name {name}")
        lines += [f"virtual_server {self.address} {self.port} {{", *settings]
        for server, port in zip(self.servers, self.server_ports, strict=False):
            lines += [f"real_server {server} {port} {{", f"weight {self.weight}", "HTTP_GET {"]
            lines += [f"connect_port {self.check_port or port}", "url {", f"path {self.health_path}"]
            lines += ["}", "}", "}"]
        return "\n".join((*lines, "}", ""))


@dataclass(frozen=True)
class SharedFile:
    """The first three services always exist."""

    services: tuple[Service, ...] = tuple(map(Service, (*BUSY_ADDRESSES, IDLE_ADDRESS)))
    prefix: str = "192.0.2.0/24"
    rule: str = "auto"

    def with_service(self, index: int, **changes: object) -> SharedFile:
        services = list(self.services)
        services[index] = replace(services[index], **changes)
        return replace(self, services=tuple(services))

    def text(self, announcer_lines: str) -> str:
        announcer = f"bgp_announcer {{\nprefix {self.prefix}\nrule {self.rule}\n{announcer_lines}}}\n"
        return announcer + "".join(service.text() for service in self.services)


Edit = Callable[[SharedFile, random.Random], SharedFile]


def any_service(chance: random.Random) -> int:
    return chance.randrange(3)


def busy_service(chance: random.Random) -> int:
    return chance.randrange(2)


def other_than(present: object, values: tuple, chance: random.Random):
    return chance.choice([value for value in values if value != present])


# ---------------------------------------------------------------- harmful


def wrong_method(file: SharedFile, chance: random.Random) -> SharedFile:
    return file.with_service(any_service(chance), method="NAT")


def wrong_server_port(file: SharedFile, chance: random.Random) -> SharedFile:
    """The health checks fail too, or they ask another port and pass. One server has the typo, or all."""
    index = any_service(chance)
    right = file.services[index].server_ports[0]
    ports, check_port = chance.choice((((81, 81, 81), 0), ((81, 81, 81), 80), ((right, 81, right), 80)))
    return file.with_service(index, server_ports=ports, check_port=check_port)


def wrong_virtual_port(file: SharedFile, chance: random.Random) -> SharedFile:
    return file.with_service(busy_service(chance), port=88)


def wrong_health_path(file: SharedFile, chance: random.Random) -> SharedFile:
    return file.with_service(any_service(chance), health_path="/helth")


def wrong_local_addresses(file: SharedFile, chance: random.Random) -> SharedFile:
    return file.with_service(any_service(chance), local_nets=chance.choice(((201,), (200, 201))))


def wrong_prefix(file: SharedFile, chance: random.Random) -> SharedFile:
    return replace(file, prefix=chance.choice(("192.0.3.0/24", "192.0.2.10/31", "192.0.2.128/25")))


def wrong_access_list(file: SharedFile, chance: random.Random) -> SharedFile:
    if chance.random() < 0.5:
        return file.with_service(busy_service(chance), allowed="10.11.0.0/16")
    return file.with_service(busy_service(chance), denied="10.0.0.0/8")


def service_not_ready(file: SharedFile, chance: random.Random) -> SharedFile:
    address = file.services[any_service(chance)].address
    unready = Service(address, 443, server_ports=(8443, 8443))
    return replace(file, services=(*file.services, unready), rule="all")  # other rules keep the address


# ---------------------------------------------------------------- harmless


def other_weight(file: SharedFile, chance: random.Random) -> SharedFile:
    index = any_service(chance)
    return file.with_service(index, weight=other_than(file.services[index].weight, (1, 2, 5), chance))


def other_scheduler(file: SharedFile, chance: random.Random) -> SharedFile:
    index = any_service(chance)
    scheduler = other_than(file.services[index].scheduler, ("rr", "wrr", "sh"), chance)
    return file.with_service(index, scheduler=scheduler)


def other_servers(file: SharedFile, chance: random.Random) -> SharedFile:
    index = any_service(chance)
    servers = other_than(file.services[index].servers, (SERVERS, SERVERS[:2]), chance)
    return file.with_service(index, servers=servers)


def other_server_port(file: SharedFile, chance: random.Random) -> SharedFile:
    index = any_service(chance)
    port = other_than(file.services[index].server_ports[0], PORTS, chance)
    return file.with_service(index, server_ports=(port, port, port))


def other_health_path(file: SharedFile, chance: random.Random) -> SharedFile:
    index = any_service(chance)
    path = other_than(file.services[index].health_path, HEALTH_PATHS, chance)
    return file.with_service(index, health_path=path)


def other_local_addresses(file: SharedFile, chance: random.Random) -> SharedFile:
    index = any_service(chance)
    nets = other_than(file.services[index].local_nets, ((200,), (200, 200), (200, 200, 200)), chance)
    return file.with_service(index, local_nets=nets)


def other_prefix(file: SharedFile, chance: random.Random) -> SharedFile:
    return replace(file, prefix=other_than(file.prefix, ("192.0.2.0/24", "192.0.2.0/26"), chance))


def other_access_list(file: SharedFile, chance: random.Random) -> SharedFile:
    index = any_service(chance)
    service = file.services[index]
    lists = (("", ""), ("10.1.0.0/16", ""), ("", "203.0.113.0/24"))
    allowed, denied = other_than((service.allowed, service.denied), lists, chance)
    return file.with_service(index, allowed=allowed, denied=denied)


def one_service_more_or_less(file: SharedFile, chance: random.Random) -> SharedFile:
    if len(file.services) > 3:
        return replace(file, services=file.services[:3])
    address = chance.choice((*BUSY_ADDRESSES, "192.0.2.13"))
    return replace(file, services=(*file.services, Service(address, 8000)))


HARMFUL: tuple[Edit, ...] = (
    wrong_method,
    wrong_server_port,
    wrong_virtual_port,
    wrong_health_path,
    wrong_local_addresses,
    wrong_prefix,
    wrong_access_list,
    service_not_ready,
)
HARMLESS: tuple[Edit, ...] = (
    other_weight,
    other_scheduler,
    other_servers,
    other_server_port,
    other_health_path,
    other_local_addresses,
    other_prefix,
    other_access_list,
    one_service_more_or_less,
)


@dataclass(frozen=True)
class ServerFailure:
    """A server that refuses or drops all connections, from `delay` seconds after the command on."""

    server: str
    is_silent: bool
    delay: float


@dataclass(frozen=True)
class Change:
    """An edit that the operator makes on the node `first`."""

    name: str
    is_harmful: bool
    before: SharedFile
    after: SharedFile
    first: int
    failure: ServerFailure | None = None
    number: int = 0


def generate(seed: int, count: int) -> Iterator[Change]:
    """Yield harmful and harmless changes in turn. Each kind comes once before any comes again."""
    chance = random.Random(seed)
    file = SharedFile()
    decks: dict[bool, list[Edit]] = {True: [], False: []}
    for number in range(count):
        is_harmful = number % 2 == 0
        if not decks[is_harmful]:
            edits = HARMFUL if is_harmful else HARMLESS
            decks[is_harmful] = chance.sample(edits, len(edits))
        edit = decks[is_harmful].pop()
        edited = edit(file, chance)
        failure = None
        if number % 6 == 1:
            failure = ServerFailure(chance.choice(SERVERS[:2]), chance.random() < 0.5, chance.uniform(0.3, 2))
        yield Change(edit.__name__, is_harmful, file, edited, chance.choice(NODES), failure, number)
        if not is_harmful:
            file = edited

"""Cases of `generated_faults` whose fault is not a line on the node, or in which nothing is wrong.

They have a site of their own, so that IPVS can use DR and TUN too.
"""

from __future__ import annotations

import asyncio
import socket
import tempfile
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random
from typing import NamedTuple

from keepalive_py.lab.waiting import eventually
from lab import scanners
from lab.needs import load
from lab.site import FAMILIES, LAN, TIMEOUT, VIP, Site, service
from lab.visitors import CONNECT_TIMEOUT, request, visiting

CLIENT = {4: "10.1.0.2", 6: "fd01::2"}
METHODS = {"nftables": ("NAT", "FNAT"), "ipvs": ("NAT", "FNAT", "DR", "DR", "TUN")}
LARGE = 20_000  # bytes
PATIENCE = 4.0  # s that a client waits for more of its answer


class Trial(NamedTuple):
    """What happened in a case. `words`: one of them must be in the doctor's cause or summary if clients
    fail. `is_certain`: the node can see that they fail, so the doctor must then be critical."""

    text: str
    served: list[bool]
    result: dict
    words: tuple[str, ...] = ()
    is_certain: bool = False


class _Application(asyncio.Protocol):
    def __init__(self, farm: Farm, name: str) -> None:
        self.farm = farm
        self.name = name
        self.received = 0

    def connection_made(self, transport) -> None:
        self.transport = transport
        self.farm.transports.append(transport)

    def data_received(self, data: bytes) -> None:
        self.received += len(data)
        if self.name not in self.farm.hung and self.received >= len(self.farm.question):
            self.transport.write(bytes(self.farm.size))


class Farm(Site):
    """A site whose servers answer each request with `size` bytes, unless their name is in `hung`."""

    def __init__(self, directory: Path, method: str, version: int, dataplane: str) -> None:
        if method == "TUN":
            load("ipip", "ip6_tunnel")
        super().__init__(directory, method)
        self.method = method
        self.version = version
        self.size = 100
        self.question = b"?"
        self.hung: set[str] = set()
        self.transports: list = []
        self.daemon.options = ("-G", "--dataplane", dataplane)
        for host in self.servers:
            server = host.run(host.loop.create_server(partial(_Application, self, host.name), None, 80))
            self._stack.callback(host.call, partial(self._stop, server))

    def _stop(self, server: asyncio.Server) -> None:
        server.close()
        for transport in self.transports:
            if transport._loop is server.get_loop():
                transport.abort()

    def serve(self, more: str = "") -> None:
        self.start(service(self.method, self.version) + more)

    def download(self) -> bool:
        with self.client.call(socket.socket, FAMILIES[self.version]) as client:
            client.settimeout(CONNECT_TIMEOUT)
            try:
                client.connect((VIP[self.version], 80))
                client.settimeout(PATIENCE)
                client.sendall(self.question)
                with client.makefile("rb") as answer:
                    return len(answer.read(self.size)) == self.size
            except OSError:
                return False

    def warm_up(self) -> None:
        """Have all neighbours resolved, so that no client fails for that."""
        eventually(lambda: all(self.download() for _ in range(4)), within=TIMEOUT, what=self.daemon.tail)

    def examine(self, noise: str, random: Random, *words: str) -> tuple[list[bool], dict]:
        with self.scanning(noise, random), visiting(self.download) as served:
            result = self.doctor("--wait", "5", *words)
        return served, result

    def scanning(self, noise: str, random: Random):
        return scanners.scanning(self.client, CLIENT[self.version], VIP[self.version], noise, random)


def narrow_way(farm: Farm, noise: str, random: Random, place: str = "") -> Trial:
    """The way to the client has a small MTU, and some firewall may drop the ICMP errors that say so."""
    on_node = ("node prerouting", "node input", "node forward", "node output")
    place = place or random.choice((*on_node, *on_node[:2], "router output", "rs1 input", "nowhere"))
    farm.serve()
    farm.warm_up()
    farm.size = LARGE
    farm.router.ip(f"route add {CLIENT[farm.version]} dev client mtu lock 1400")
    name, _, hook = place.partition(" ")
    drops = "icmp type destination-unreachable drop; icmpv6 type packet-too-big drop"
    table = f"table inet narrow {{ chain c {{ type filter hook {hook} priority 0; {drops}; }}; }}"
    for host in {"node": [farm.node], "router": [farm.router], "rs1": farm.servers}.get(name, ()):
        host.output(["nft", table])
    named = ("--client", CLIENT[farm.version]) if random.random() < 0.3 else ()
    served, result = farm.examine(noise, random, *named)
    text = f"a small MTU, with ICMP dropped at: {place}"
    if name == "node":
        return Trial(text, served, result, ("table inet narrow",), is_certain=True)
    if name == "rs1":
        return Trial(text, served, result, ("icmp_lost",), is_certain=True)
    return Trial(text, served, result, ("data_unacknowledged", "no client was seen to get an answer"))


def hung_application(farm: Farm, noise: str, random: Random) -> Trial:
    """Servers accept connections, and never answer."""
    farm.serve()
    farm.warm_up()
    farm.hung = {"rs1", "rs2"} if random.random() < 0.5 else {"rs2"}
    words = ("no client was seen to get an answer",) if len(farm.hung) > 1 else ("request_unanswered",)
    return Trial(f"{', '.join(sorted(farm.hung))} hang", *farm.examine(noise, random), words)


def withdrawn_address(farm: Farm, noise: str, random: Random) -> Trial:
    """Another service of the address has no server. The router loses its route, as it would by BGP."""
    vip = VIP[farm.version]
    farm.node.ip(
        f"address del {vip} dev lo",
        *(f"link add {name} up type bridge" for name in ("kavip", "kadrain", "kahold")),
    )
    check = "TCP_CHECK {\nwarmup 0\nretry 0\n}"
    dead = f"virtual_server {vip} 443 {{\nprotocol TCP\nlvs_method NAT\n"
    dead += f"real_server {LAN[farm.version]}11 443 {{\n{check}\n}}\n}}\n"
    prefix = f"{vip}/{32 if farm.version == 4 else 128}"
    farm.serve(f'{dead}bgp_announcer {{\nprefix {prefix}\nstate_directory "{farm.daemon.directory}"\n}}\n')
    farm.wait_problem("address_withheld")
    farm.router.ip(f"route replace blackhole {vip}")
    served, result = farm.examine(noise, random, "--wait", "1", f"[{vip}]:80")
    return Trial("the address is withdrawn", served, result, ("address_withheld",))


def quiet_service(farm: Farm, noise: str, random: Random) -> Trial:
    """Nothing is wrong, but only scanners come while the doctor watches."""
    farm.serve()
    noise = noise or scanners.FORGED
    with farm.scanning(noise, random):
        results = [farm.doctor("--wait", "5") for _ in range(2)]  # the second meets the scanners' entries
    farm.warm_up()
    result = next((each for each in results if each["state"] == "critical"), results[-1])
    return Trial(f"no clients, but {noise}", [farm.download() for _ in range(4)], result)


def busy_service(farm: Farm, noise: str, random: Random) -> Trial:
    """Nothing is wrong."""
    farm.serve()
    farm.warm_up()
    noise = noise or scanners.choose(random)
    farm.size = random.choice((100, LARGE))
    return Trial(f"clients, and {noise}", *farm.examine(noise, random))


def wildcard_udp(farm: Farm, noise: str, random: Random) -> Trial:
    """The servers' sockets are bound to all addresses, so with DR and TUN they answer from their own."""

    class Echo(asyncio.DatagramProtocol):
        def connection_made(self, transport) -> None:
            self.transport = transport
            farm.transports.append(transport)

        def datagram_received(self, data: bytes, peer) -> None:
            self.transport.sendto(data, peer)

    for host in farm.servers:
        host.run(host.loop.create_datagram_endpoint(Echo, ("0.0.0.0" if farm.version == 4 else "::", 80)))
    farm.start(service(farm.method, farm.version, protocol="protocol UDP"))
    ask = partial(request, farm.client, VIP[farm.version], 80, "UDP")
    for _ in farm.servers:
        ask()
    with visiting(ask) as served:
        result = farm.doctor("--wait", "5")
    return Trial("UDP sockets on all addresses", served, result, ("no client was seen to get through",))


Setup = Callable[[Farm, str, Random], Trial]
SETUPS: list[Setup] = [
    *[narrow_way] * 5, *[quiet_service] * 2, *[hung_application] * 2,
    withdrawn_address, busy_service, wildcard_udp,
]  # fmt: skip


def run_setup(dataplane: str, setup: Setup, method: str, version: int, noise: str, random: Random) -> Trial:
    with (
        tempfile.TemporaryDirectory() as directory,
        closing(Farm(Path(directory), method, version, dataplane)) as farm,
    ):
        trial = setup(farm, noise, random)
    return trial._replace(text=f"{method}, IPv{version}: {trial.text}")


def run_random(dataplane: str, noise: str, random: Random) -> Trial:
    setup, method = random.choice(SETUPS), random.choice(METHODS[dataplane])
    return run_setup(dataplane, setup, method, random.choice((4, 4, 6)), noise, random)

"""Faults that leave every carrier up, in the cluster of docs/first-cluster.md, with real clients."""

import asyncio
import contextlib
import json

from keepalive_py.lab.waiting import equal
from lab.soak import guide
from lab.soak.guide import NODES, SWITCHES
from lab.soak.site import HASH_HEADERS, PATIENCE, RANGE, VIP, Site

CLIENTS = [f"198.51.100.{number}" for number in range(10, 130)]  # enough to take every path
ANSWER_TIME = 20.0  # s
HOLD_TIME = 240  # s: longer than any wait here, so that only BFD can notice a fault


class Cluster(Site):
    has_replication = False

    def adapt(self, script):
        return (
            super().adapt(script).replace("bgp_announcer {\n", f"bgp_announcer {{\nhold_time {HOLD_TIME}\n")
        )

    def add_replication(self):
        guide.follow(self.machines, self.adapt, steps=[6])
        self.has_replication = True

    def wait_for_routes(self, *, dead_switch=0, dead_uplink=(0, 0)):
        """Wait until all machines use exactly the paths that work. `dead_uplink` is a switch and a node."""
        switches = [s for s in SWITCHES if s != dead_switch]
        wanted = {("client", VIP): {f"10.0.{s}.1" for s in switches}}
        for n in NODES:
            wanted[f"node{n}", "default"] = {f"10.{s}.{n}.1" for s in switches if (s, n) != dead_uplink}
        for s in switches:
            nodes = {n: f"10.{s}.{n}.2" for n in NODES if (s, n) != dead_uplink}
            wanted[f"switch{s}", VIP] = set(nodes.values())
            for n in NODES if self.has_replication else ():
                wanted[f"switch{s}", f"10.200.{n}.1"] = {nodes.get(n, f"10.0.0.{3 - s}")}
        for server in self.server.values() if self.has_replication else ():
            wanted[server.name, RANGE] = {f"10.3.0.25{s}" for s in switches}
        equal(
            lambda: {key: self.gateways(*key) for key in wanted}, wanted, within=PATIENCE, what="the routes"
        )

    def gateways(self, name, prefix):
        routes = json.loads(self.machines[name].namespace.output(["ip", "-j", "route", "show", prefix]))
        return {hop.get("gateway") for route in routes for hop in route.get("nexthops", [route])}

    def failed_clients(self, answer_time=ANSWER_TIME):
        """Return the clients whose new connection gets no answer."""

        async def is_served(source):
            with contextlib.suppress(OSError):
                async with asyncio.timeout(answer_time):
                    reader, writer = await asyncio.open_connection(VIP, 80, local_addr=(source, 0))
                    with contextlib.closing(writer):
                        writer.write(b"GET / HTTP/1.0\r\n\r\n")
                        return b"\r\n\r\nserver" in await reader.read()
            return False

        async def ask_all():
            return await asyncio.gather(*map(is_served, CLIENTS))

        results = self.client.namespace.run(ask_all(), limit=PATIENCE)
        return [source for source, is_ok in zip(CLIENTS, results, strict=True) if not is_ok]


@contextlib.contextmanager
def silent(*ports):
    """Each port is a machine and an interface. It keeps its carrier, and sends nothing."""
    for machine, interface in ports:
        machine.shell(f"tc qdisc add dev {interface} root pfifo limit 0")
    yield
    for machine, interface in ports:
        machine.shell(f"tc qdisc del dev {interface} root")


def check_faults(site):
    site.wait_for_routes()
    with silent((site.node[1], "eth1"), (site.switch[1], "eth1")):
        site.wait_for_routes(dead_uplink=(1, 1))
        assert site.failed_clients() == []
        with static_route(site.node[1], "default nexthop via 10.1.1.1 nexthop via 10.2.1.1"):
            assert site.failed_clients(answer_time=2), "no client has taken the silent uplink"
            site.wait(
                lambda: "default_route_not_learned" in site.problems(1), "a warning of the static route"
            )
    site.wait_for_routes()
    with silent(*((site.switch[2], f"eth{port}") for port in range(6))):
        site.wait_for_routes(dead_switch=2)
        assert site.failed_clients() == []
    site.wait_for_routes()
    assert site.failed_clients() == []


@contextlib.contextmanager
def static_route(machine, route):
    """For the comparison with a cluster that learns no routes."""
    machine.shell(f"ip route add {route}")
    yield
    machine.shell(f"ip route del {route}")


@contextlib.contextmanager
def first_cluster(directory, dataplane):
    """Yield the cluster of the guide before its step of replication."""
    with Cluster(directory, dataplane) as site:
        try:
            site.set_up_machines()
            guide.follow(site.machines, site.adapt, steps=range(1, 6))
            site.client.shell("ip route add local 198.51.100.0/24 dev lo")
            for machine in (site.client, *site.switch.values()):
                machine.shell(HASH_HEADERS)
            site.client.shell("sysctl -q net.ipv4.fib_multipath_hash_seed=1 || true")  # since Linux 6.11
            yield site
        finally:
            site.save_logs()


def check_the_guide(directory, dataplane):
    """A silent uplink and a hung switch cost no new connection, without replication and with it."""
    with first_cluster(directory, dataplane) as site:
        check_faults(site)
        site.add_replication()
        check_faults(site)

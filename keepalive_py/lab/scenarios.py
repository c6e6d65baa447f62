"""Failure scenarios: what happens to the cluster, and what the client loses.

A scenario starts and ends with a healthy cluster and raises LabError if the outcome is not the expected one.
It checks order and outcome; durations are only reported. Its docstring is its heading in the report.

Nodes and switches are numbered from 1. `i` is the number of a node, and `j` that of a switch. Node i has the
address 10.j.i.2 on its link to switch j. Its uplink "left" leads to switch 1, and "right" to switch 2.
"""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import Final

from keepalive_py.lab.cluster import OTHER_SWITCH, Cluster
from keepalive_py.lab.long_connections import LongConnections
from keepalive_py.lab.network import DR_VIP, SWITCHES, VIP
from keepalive_py.lab.traffic import Attempt, Client
from keepalive_py.lab.waiting import LabError, equal, eventually

RESET: Final = "Connection reset by peer"
# So many resets do not count as a loss. A short connection may be open at a server that stops, or be too
# young to have been replicated to another node.
MAX_RESETS: Final = 4
SAMPLE_SIZE: Final = 20  # connections from which the outcome is determined


@dataclass(frozen=True, slots=True)
class ClientImpact:
    """What the client has seen in a period.

    - `connections`: the number of all its connections.
    - `resets`: the number of those that were reset.
    - `failures`: the errors of the other connections that failed.
    - `silence`: the longest time without a reply, in seconds.
    """

    connections: int
    resets: int
    failures: tuple[str, ...]
    silence: float

    def __str__(self) -> str:
        return (
            f"client: {self.connections} connections, {self.resets} reset, {len(self.failures)} failed, "
            f"longest time without a reply {self.silence * 1000:.0f} ms"
        )


def client_impact(attempts: Sequence[Attempt], since: float) -> ClientImpact:
    """Summarize the connections that ended after `since` (monotonic seconds)."""
    recent = [attempt for attempt in attempts if attempt.ended >= since]
    errors = [attempt.error for attempt in recent if attempt.error]
    replies = [since, *sorted(attempt.ended for attempt in recent if attempt.server)]
    silence = max((later - earlier for earlier, later in pairwise(replies)), default=0.0)
    failures = tuple(error for error in errors if error != RESET)
    return ClientImpact(len(recent), errors.count(RESET), failures, round(silence, 3))


@dataclass
class ScenarioContext:
    """A cluster with a client, and the report of the running scenario."""

    cluster: Cluster
    client: Client
    report: list[str] = field(default_factory=list)
    started: float = field(default_factory=time.monotonic)  # when the scenario began
    # The last `start_timer`, at a failure or at a repair. It is wall-clock time, as in the route changes.
    failure_time: float = field(default_factory=time.time)

    def start_timer(self) -> None:
        """Measure `report_delay` from now."""
        self.failure_time = time.time()

    def report_delay(self, event: str, *switches: int) -> None:
        """Report the time until the first route change of these switches, by default of both."""
        delays = (
            f"switch{j} {self.cluster.change_delay(self.failure_time, j):.0f} ms"
            for j in switches or SWITCHES
        )
        self.report.append(f"{event}: {', '.join(delays)}")

    def check_no_loss(self, since: float = 0.0) -> None:
        """Raise LabError if a connection of this scenario has failed, apart from MAX_RESETS resets.

        Connections that began before the monotonic time `since` are ignored.
        """
        impact = client_impact(
            [attempt for attempt in self.client.attempts if attempt.began >= since], self.started
        )
        if impact.failures or impact.resets > MAX_RESETS:
            raise LabError(f"the client lost connections: {impact} {impact.failures}")

    def check_recovered(self, count: int = SAMPLE_SIZE) -> None:
        """Check that new connections succeed. Those that are open now may fail."""
        # The client keeps `lanes` connections open at a time, so let as many end first.
        self.client.wait_connections(self.client.lanes)
        since = time.monotonic()
        self.client.wait_connections(count)
        self.check_no_loss(since)

    @contextlib.contextmanager
    def check_routes_unchanged(self) -> Iterator[None]:
        since = time.time()
        yield
        for j, watch in self.cluster.route_watches.items():
            if changes := watch.changes(VIP, since):
                raise LabError(f"switch{j} changed its route: {changes}")


def announce(context: ScenarioContext) -> None:
    """Every node announces its address to both switches, and every real server gets connections."""
    cluster = context.cluster
    for i in cluster.numbers:
        equal(partial(_peer_count, cluster, i), 2, within=30, what=f"peers that node{i} announces to")
        if mismatches := cluster.status(i)["export_mismatches"]:  # BGP exports that are not as intended
            raise LabError(f"node{i}: {mismatches}")
    context.client.wait_servers("rs101", "rs102")


def _peer_count(cluster: Cluster, i: int) -> int:
    return len(cluster.status(i).get("vips", {}).get(VIP, {}).get("exported_to", ()))


def spread_flows(context: ScenarioContext) -> None:
    """The switches spread the client's connections over all nodes."""
    # A server sees each connection come from the local address of its node.
    node_names = {f"10.200.{i}.1": f"node{i}" for i in context.cluster.numbers}
    old_counts = {server.name: len(server.clients) for server in context.cluster.servers}

    def connections() -> Counter[str]:
        return Counter(
            node_names[address]
            for server in context.cluster.servers
            for address, _port in server.clients[old_counts[server.name] :]
            if address in node_names
        )

    def is_spread() -> bool:
        return len(connections()) == len(node_names) and connections().total() >= 3 * SAMPLE_SIZE

    eventually(is_spread, within=60, what="connections through every node")
    counts = connections()
    context.report.append(
        ", ".join(f"{name} {counts[name] / counts.total():.0%}" for name in node_names.values())
    )


def stop_real_server(context: ScenarioContext) -> None:
    """One real server stops. Every node takes it out of service, no address is withdrawn."""
    stopped, *others = context.cluster.servers
    with context.check_routes_unchanged():
        stopped.stop()
        try:
            context.client.wait_servers(*(server.name for server in others))
            context.check_recovered()
        finally:
            stopped.start()
        context.client.wait_servers(*(server.name for server in context.cluster.servers))


def lose_real_servers(context: ScenarioContext) -> None:
    """Node 1 alone loses all real servers. It withdraws its address until they are reachable again."""
    cluster = context.cluster
    context.start_timer()
    with cluster.network.block_real_servers(1):
        cluster.wait_next_hops(*cluster.numbers[1:])
        context.report_delay("real servers lost -> withdrawn (including detection)")
        cluster.wait_vip("not_announced", 1)
        context.check_recovered()
        context.start_timer()
    cluster.wait_next_hops(*cluster.numbers)
    context.report_delay("real servers back -> announced (including detection)")


def drain_node(context: ScenarioContext) -> None:
    """Node 1 is drained. The switches prefer the other nodes, then it withdraws; no connection is lost."""
    cluster = context.cluster
    context.start_timer()
    cluster.drain(1)
    try:
        cluster.wait_next_hops(*cluster.numbers[1:])
        context.report_delay("drained -> no longer a next hop")
        cluster.wait_vip("withdrawn", 1)
        _check_always_routed(context)
        context.client.wait_connections(SAMPLE_SIZE)
        context.check_no_loss()
    finally:
        cluster.undrain(1)


def _check_always_routed(context: ScenarioContext) -> None:
    """Raise LabError if a switch has lost its route to VIP since the timer was started.

    The kernel may report a replaced route as an addition followed by a deletion. So only a deletion without
    any other change shows that the route was gone.
    """
    for j, watch in context.cluster.route_watches.items():
        changes = [text for _, text in watch.changes(VIP, context.failure_time)]
        if len(changes) == 1 and changes[0].startswith("Deleted"):
            raise LabError(f"switch{j} had no route: {changes}")


def drain_all_nodes(context: ScenarioContext) -> None:
    """All nodes are drained at once. They keep serving, and the switches see GRACEFUL_SHUTDOWN and local
    preference 0 on every route."""
    cluster = context.cluster
    try:
        cluster.drain(*cluster.numbers)
        cluster.wait_vip("draining", *cluster.numbers)
        for j in SWITCHES:
            nodes = {f"10.{j}.{i}.2" for i in cluster.numbers}
            gateways = partial(_draining_gateways, cluster, j, nodes)
            equal(gateways, nodes, within=15, what=f"GRACEFUL_SHUTDOWN at switch{j}")
        context.client.wait_connections(SAMPLE_SIZE)
        cluster.wait_vip("draining", *cluster.numbers, within=1)
        context.check_no_loss()
    finally:
        cluster.undrain(*cluster.numbers)


def _draining_gateways(cluster: Cluster, j: int, nodes: set[str]) -> set[str]:
    return cluster.routing_daemons[f"switch{j}"].draining_gateways(VIP) & nodes


def restart_daemon(context: ScenarioContext) -> None:
    """keepalive-py is killed and started again, then stopped as for an upgrade (with -I, which keeps the
    table) and started again. No route changes."""
    daemon = context.cluster.daemons[1]
    options = daemon.options
    with context.check_routes_unchanged():
        daemon.kill()
        context.client.wait_connections(SAMPLE_SIZE)
        daemon.options = (*options, "-I")
        try:
            _start_and_wait(context)
            _stop(context)
        finally:
            daemon.options = options
        context.client.wait_connections(SAMPLE_SIZE)
        _start_and_wait(context)
        context.check_no_loss()


def _start_and_wait(context: ScenarioContext) -> None:
    """Start the daemon of node 1 and wait until it has taken over the announced address."""
    cluster = context.cluster
    cluster.daemons[1].start_and_wait()
    context.client.wait_connections(SAMPLE_SIZE)
    cluster.wait_vip("announced", 1)


def _stop(context: ScenarioContext) -> None:
    daemon = context.cluster.daemons[1]
    status = daemon.stop()
    if status != 0:
        raise LabError(f"the daemon of node1 ended with status {status}\n{daemon.tail()}")


def withdraw_after_crash(context: ScenarioContext) -> None:
    """keepalive-py is killed and not started again. `announcer withdraw` then withdraws the addresses."""
    cluster = context.cluster
    daemon = cluster.daemons[1]
    daemon.kill()
    try:
        context.start_timer()
        daemon.withdraw(cluster.directory / "node1" / "state")
        cluster.wait_next_hops(*cluster.numbers[1:])
        context.report_delay("withdrawn by command (including its start)")
        _check_address_removed(cluster)
        context.check_recovered()
    finally:
        daemon.start()


def _check_address_removed(cluster: Cluster) -> None:
    if VIP in cluster.network.nodes[1].output(["ip", "addr"]):
        raise LabError(f"node1 still has {VIP}")


def kill_routing_daemon(context: ScenarioContext) -> None:
    """The routing daemon of node 1 is killed. The switches drop the node; its address stays configured and is
    exported again after the restart."""
    cluster = context.cluster
    context.start_timer()
    cluster.routing_daemons["node1"].kill()
    try:
        cluster.wait_next_hops(*cluster.numbers[1:])
        context.report_delay("routing daemon killed")
        cluster.wait_uplink(1, "left", "degraded")
        cluster.wait_vip("announced", 1)
        context.check_recovered()
        context.start_timer()
    finally:
        cluster.routing_daemons["node1"].start()
    cluster.wait_next_hops(*cluster.numbers)
    context.report_delay("routing daemon restarted")


def cut_one_uplink(context: ScenarioContext) -> None:
    """Node 1 loses its link to switch 1 and serves through switch 2."""
    cluster = context.cluster
    context.start_timer()
    with cluster.network.cut_links(1, 1):  # the node, then the switch
        cluster.wait_next_hops(*cluster.numbers[1:], switches=(1,))
        context.report_delay("link cut", 1)
        cluster.wait_uplink(1, "left", "down")
        cluster.wait_vip("announced", 1)
        if cluster.next_hops(2) != set(cluster.numbers):
            raise LabError(f"next hops of switch2: {cluster.next_hops(2)}")
        context.check_recovered(3 * SAMPLE_SIZE)


def isolate_switch(context: ScenarioContext) -> None:
    """Switch 1 loses its links to all nodes and sends through switch 2."""
    cluster = context.cluster
    context.start_timer()
    with contextlib.ExitStack() as cuts:
        for i in cluster.numbers:
            cuts.enter_context(cluster.network.cut_links(i, 1))
        cluster.wait_next_hops(OTHER_SWITCH, switches=(1,))
        context.report_delay("all links cut -> through the other switch", 1)
        context.check_recovered(2 * SAMPLE_SIZE)


def cut_all_uplinks(context: ScenarioContext) -> None:
    """Node 1 loses its links to both switches. It reports both uplinks as down and holds its address back."""
    cluster = context.cluster
    with cluster.network.cut_links(1, *SWITCHES):
        for name in ("left", "right"):
            cluster.wait_uplink(1, name, "down")
        cluster.wait_vip("not_announced", 1)
        cluster.wait_next_hops(*cluster.numbers[1:])
        context.check_recovered()


def silence_node(context: ScenarioContext) -> None:
    """Node 1 sends no packets any more, with its links up. The switches detect it by BFD."""
    cluster = context.cluster
    context.start_timer()
    with cluster.network.drop_output(1):
        cluster.wait_next_hops(*cluster.numbers[1:])
        context.report_delay(f"no packets from the node, BFD 3 x {cluster.bfd} ms")
        context.check_recovered()


def change_weights_and_kill_node(context: ScenarioContext) -> None:
    """A real server gets another weight. Then node 1 loses all its links at once, and comes back. Connections
    with FULLNAT survive, by their copies. Some with DR do not: the hash gives them another server now."""
    cluster = context.cluster
    # The numbers count connections: `echoing` and `silent` ones are TCP, and `flows` are UDP. On a silent
    # connection, only the server keeps sending.
    with (
        LongConnections(cluster.network.client, DR_VIP, echoing=60) as direct,
        LongConnections(cluster.network.client, VIP, echoing=60, silent=20, flows=10) as fullnat,
        _changed_weights(cluster),
    ):
        cluster.wait_copied()  # until session replication has copied the connections to another node
        context.start_timer()
        with cluster.network.cut_all_links(1):
            cluster.wait_next_hops(*cluster.numbers[1:])
            context.report_delay("all links cut")
            fullnat.check_alive()
            direct.wait_answers()  # unlike `check_alive`, this tolerates lost connections
            context.report += [f"FULLNAT: {fullnat}", f"DR: {direct}"]
        cluster.wait_healthy()
        fullnat.check_alive()


@contextlib.contextmanager
def _changed_weights(cluster: Cluster) -> Iterator[None]:
    def replace(old: str, new: str) -> None:
        for daemon in cluster.daemons.values():
            daemon.config.write_text(daemon.config.read_text().replace(old, new))
            daemon.reload_and_wait()

    replace("weight 1", "weight 3")
    try:
        yield
    finally:
        replace("weight 3", "weight 1")


def stop_node(context: ScenarioContext) -> None:
    """keepalive-py is stopped on node 1. It drains, withdraws, waits for the confirmation, and then empties
    the table."""
    cluster = context.cluster
    daemon = cluster.daemons[1]
    old_lines = len(daemon.lines())
    context.start_timer()
    try:
        _stop(context)
        cluster.wait_next_hops(*cluster.numbers[1:])
        context.report_delay("stopped -> no longer a next hop")
        context.client.wait_connections(SAMPLE_SIZE)
        context.check_no_loss()
        _check_stop_order(daemon.lines()[old_lines:])
        _check_address_removed(cluster)
    finally:
        daemon.start()


# Parts of the log lines that a stop must write, in this order.
STOP_STEPS: Final = (
    "announced -> draining",
    "draining -> withdrawn",
    "exports none",
    "Shutting down service",
)


def _check_stop_order(lines: Sequence[str]) -> None:
    positions = [next((at for at, line in enumerate(lines) if step in line), -1) for step in STOP_STEPS]
    if -1 in positions or positions != sorted(positions):
        raise LabError("\n".join(["steps missing or in the wrong order:", *lines]))


Scenario = Callable[[ScenarioContext], None]
SCENARIOS: Final[tuple[Scenario, ...]] = (
    announce,
    spread_flows,
    stop_real_server,
    lose_real_servers,
    drain_node,
    drain_all_nodes,
    restart_daemon,
    withdraw_after_crash,
    kill_routing_daemon,
    cut_one_uplink,
    isolate_switch,
    cut_all_uplinks,
    silence_node,
    change_weights_and_kill_node,
    stop_node,
)


def run_scenario(scenario: Scenario, cluster: Cluster, client: Client) -> ScenarioContext:
    """Run one scenario on a healthy cluster. Raises LabError."""
    cluster.wait_healthy()
    client.wait_connections(1)
    context = ScenarioContext(cluster, client)
    scenario(context)
    cluster.wait_healthy()
    return context


def title(scenario: Callable[..., None]) -> str:
    return scenario.__name__.replace("_", " ")


def heading(scenario: Callable[..., None]) -> str:
    return f"{title(scenario)}: {' '.join((scenario.__doc__ or '').split())}"


def run_scenarios(cluster: Cluster, output: Callable[[str], None]) -> None:
    """Run all scenarios and report each. Raises LabError at the first unexpected outcome."""
    with Client(cluster.network.client, VIP, 80, pause=0.02, timeout=3) as client:
        for scenario in SCENARIOS:
            output(f"\n{heading(scenario)}")
            context = run_scenario(scenario, cluster, client)
            for line in (*context.report, client_impact(client.attempts, context.started)):
                output(f"    {line}")

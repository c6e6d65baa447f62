"""The query of each Grafana panel, in a real Prometheus that scrapes three real nodes.

The scenario: 12 clients hold a connection to `api`, and 60 visit `shop`. Clients of `search` are refused by
one server, until all nodes have ejected it. An operator drains a server of `shop`. A tracker makes node1
yield its VRRP address. At last the server dies that `shop` shares with `mail`, which has no other.
"""

import contextlib
import functools
import json
import re
from pathlib import Path
from typing import NamedTuple

import pytest
from lab.monitored_cluster import API, FILE, MAIL, MISROUTED, SHOP, VRRP_ADDRESS, MonitoredCluster
from lab.prometheus import Prometheus
from lab.rollouts.changes import NODES, SERVERS, ServerFailure
from lab.rollouts.site import PATIENCE

from keepalive_py.lab.waiting import equal, eventually

DASHBOARD = json.loads((Path(__file__).parents[2] / "examples/monitoring/grafana.json").read_text())
PANELS = {panel["title"]: panel for panel in DASHBOARD["panels"] if panel["type"] != "row"}
NAMES = [f"node{number}" for number in NODES]
WINDOW = 900  # s; longer than the scenario
# Prometheus extends an increase by at most 1.6 intervals between samples, which is under 10 % with so many.
MIN_SAMPLES = 18
EXTRAPOLATION = 1.1
HELD, SHOP_VISITS = 12, 60


class Between(NamedTuple):
    low: float
    high: float = float("inf")


POSITIVE = Between(1e-9)


def increase(count):
    return Between(count * 0.999, count * EXTRAPOLATION)


def label(address, port=80):
    return f"[{address}]:tcp:{port}"


def member(service, index):
    return f"{label(SERVERS[index], service.server_ports[index])} of {label(service.address)}"


def on_each_node(legend, value):
    return {legend.format(node=name): value for name in NAMES}


def read_panel(prometheus, panel, instance=".*"):
    """Return the values by legend, as Grafana would draw them. A rate is turned into its number of events."""
    values = {}
    for target in panel["targets"]:
        expression = target["expr"].replace("$instance", instance).replace("$service", ".*")
        is_rate = "rate(" in expression and "histogram_quantile" not in expression
        for labels, value in prometheus.query(expression.replace("$__rate_interval", f"{WINDOW}s")):
            labels.setdefault("reason", "")  # Prometheus drops an empty label
            legend = re.sub(r"{{(\w+)}}", r"{\1}", target["legendFormat"]).format_map(labels)
            if panel["type"] == "table":
                legend = f"{labels['server']} of {labels['service']}"
            assert legend not in values, f"{panel['title']} has two series with the legend {legend!r}"
            values[legend] = value * WINDOW if is_rate else value
    return values


class Expectation(NamedTuple):
    """The series that a panel must show. Only with `has_more` may it show others. `total` is for the sum of
    these series, where the switch decides how much each node gets."""

    series: dict
    total: Between | None = None
    has_more: bool = False

    def is_met(self, values):
        if not self.series.keys() <= values.keys() or (len(values) > len(self.series) and not self.has_more):
            return False
        pairs = [(values[legend], wanted) for legend, wanted in self.series.items()]
        if self.total:
            pairs.append((sum(values[legend] for legend in self.series), self.total))
        return all(matches(value, wanted) for value, wanted in pairs)


def matches(value, wanted):
    return wanted.low <= value <= wanted.high if isinstance(wanted, Between) else value == wanted


def expectations(visits):
    shop, api, mail, search = (label(service.address) for service in (SHOP, API, MAIL, MISROUTED))
    all_visits = increase(visits.total())
    announced = {}
    for service in FILE.services:
        announced |= on_each_node(f"{service.address} on {{node}}", 0 if service is MAIL else 1)
    members = {f"node{one} to 10.3.0.{other}": 1 for one in NODES for other in NODES if one != other}
    problems = {"warning vrrp_tracker_failed on node1": 1}
    for problem in ("critical no_server", "warning server_ejected", "warning address_withheld"):
        problems |= on_each_node(f"{problem} on {{node}}", 1)
    transitions = {
        "check_failed: refused": increase(2),
        "server_down: refused": increase(2),
        "quorum_lost: refused": increase(1),
        "vip_not_announced: quorum": increase(1),
        "override_set: operator": increase(1),
        "server_ejected: refused": Between(1),
    }
    no_shortage = {}
    for legend in ("dropped: {node} conntrack", "dropped: {node} local_ports"):
        no_shortage |= on_each_node(legend, 0) | on_each_node(legend.replace("dropped", "ended"), 0)
    return {
        "Nodes that do not answer": Expectation({"": 0}),
        "Nodes with a critical problem": Expectation({"": 3}),
        "Addresses that no node announces": Expectation({"": 1}),
        "Services without quorum": Expectation({"": 1}),
        "Servers down": Expectation({"": 1}),
        "Servers with an override": Expectation({"": 1}),
        "Nodes with a wrong IPVS table": Expectation({"": 0}),
        "Active connections": Expectation({"": HELD}),
        "New connections by node": Expectation(on_each_node("{node}", POSITIVE), all_visits),
        # A request and its answer have at least seven packets of 40 bytes.
        "Bytes by node": Expectation(
            on_each_node("{node}", POSITIVE), Between(280 * SHOP_VISITS, 1000 * visits.total())
        ),
        "Problems": Expectation(problems, has_more=True),
        "New connections by service": Expectation(
            {shop: increase(SHOP_VISITS), api: increase(HELD), mail: 0, search: increase(visits[MISROUTED])}
        ),
        "Active connections by service": Expectation({shop: 0, api: HELD, search: 0}),
        "Bytes by direction": Expectation(
            {"in": POSITIVE, "out": POSITIVE}, Between(280 * SHOP_VISITS, 1000 * visits.total())
        ),
        "Active connections by server": Expectation(
            {member(API, 0): POSITIVE, member(API, 1): POSITIVE, member(SHOP, 1): 0},
            Between(HELD, HELD),
            has_more=True,
        ),
        "New connections by server": Expectation(
            {member(API, 0): POSITIVE, member(API, 1): POSITIVE}, increase(HELD), has_more=True
        ),
        "Bytes by server": Expectation({member(SHOP, 1): POSITIVE}, has_more=True),
        "Duration of the last check by server": Expectation({member(API, 0): POSITIVE}, has_more=True),
        "Requests that fail from outside": Expectation({}),  # no exporter runs
        "Down servers": Expectation({member(SHOP, 2): 3, f"{label(SERVERS[2])} of {mail}": 3}),
        "Transitions by kind and reason": Expectation(transitions, has_more=True),
        "Available weight relative to the quorum": Expectation({shop: 2, api: 2, mail: 0, search: 2}),
        "Failed servers in the pool, suppressed servers": Expectation(
            {f"kept: {shop}": 0, f"left out: {shop}": 0}
        ),
        "Duration of checks, 99th percentile": Expectation({"HTTP_GET": POSITIVE}),
        "Ejected servers": Expectation({search: 1}),
        "Handshakes that servers did not complete": Expectation(
            {member(MISROUTED, 1): Between(len(NODES), visits[MISROUTED])}, has_more=True
        ),
        "Sampled handshakes by result": Expectation(
            {"completed": Between(HELD, all_visits.high), "unanswered": 0, "unfinished": 0}
        ),
        "Addresses announced": Expectation(announced),
        "Uplinks and BGP sessions": Expectation(
            on_each_node("uplink clients of {node}", 1) | on_each_node("switch of {node}", 1)
        ),
        "Connections to etcd and between the nodes": Expectation(on_each_node("{node} to etcd", 1) | members),
        "Replicated connections": Expectation({"used": HELD, "copy": HELD}),
        "Delay of replication": Expectation(on_each_node("{node}", Between(0))),
        "Health checks by result": Expectation(
            {"passed": POSITIVE, "failed": Between(2 * len(NODES))}, has_more=True
        ),
        "Start delay of health checks": Expectation(
            on_each_node("p50 {node}", Between(0)) | on_each_node("p99 {node}", Between(0))
        ),
        "Memory": Expectation(on_each_node("{node}", Between(10e6, 1e9))),
        "Reloads and repairs of the IPVS table": Expectation(
            on_each_node("reloads {node}", 0)
            | on_each_node("repairs {node}", 0)
            | {"reloads node2": increase(1)}
        ),
        "Nodes: options inserted, forged, without room": Expectation(
            on_each_node("{node} inserted_syn", POSITIVE), all_visits, has_more=True
        ),
        # No real server runs an agent.
        "Real servers: connections with a client address, without it, not trusted": Expectation({}),
        "Addresses without a master": Expectation({"": 0}),
        "Addresses with two masters": Expectation({"": 0}),
        "Masters": Expectation(on_each_node("{node} gateway", 0) | {"node2 gateway": 1}),
        "Failed trackers, changes of the master": Expectation(
            on_each_node("failed: {node} gateway", 0)
            | {"failed: node1 gateway": 1, "became master: node2": Between(1)},
            has_more=True,
        ),
        "Use of conntrack, and of the ports of the fullest local address": Expectation(
            on_each_node("{node} conntrack", Between(0, 0.1))
            | on_each_node("{node} local_ports", Between(0, 0.1))
        ),
        "Connections dropped and idle sessions ended for lack of room": Expectation(no_shortage),
    }


@pytest.fixture
def cluster(tmp_path):
    with contextlib.closing(MonitoredCluster(tmp_path)) as cluster:
        cluster.start(FILE)
        yield cluster


@pytest.fixture
def prometheus(cluster, tmp_path):
    sources = {f"node{number}": functools.partial(cluster.metrics, number) for number in NODES}
    with contextlib.closing(Prometheus(tmp_path, sources)) as prometheus:
        prometheus.start()
        yield prometheus


def wait_for(prometheus, expression):
    eventually(lambda: prometheus.query(expression), within=2 * PATIENCE, every=0.3, what=expression)


def test_each_panel_shows_what_has_happened(cluster, prometheus):
    wait_for(prometheus, f'keepalive_vrrp_master{{instance="node1",vip="{VRRP_ADDRESS}"}} == 1')
    wait_for(prometheus, "sum(keepalive_replication_member_connected) == 6")
    cluster.ctl(2, "reload").check_returncode()
    for _ in range(HELD):
        cluster.hold(API)
    for _ in range(SHOP_VISITS):
        cluster.visit(SHOP)

    def is_ejected_everywhere():
        cluster.visit(MISROUTED)
        return prometheus.query("sum(keepalive_server_ejected) == 3")

    eventually(is_ejected_everywhere, within=PATIENCE, every=0.1, what="the ejection")
    cluster.ctl(1, "drain", f"{SERVERS[0]}:80", "--service", "shop").check_returncode()
    cluster.maintenance_file.write_text("1\n")
    expected = expectations(cluster.visits)
    assert expected.keys() == PANELS.keys()

    def wrong_panels():
        shown = {title: read_panel(prometheus, panel) for title, panel in PANELS.items()}
        return {title: values for title, values in shown.items() if not expected[title].is_met(values)}

    with cluster.failing(ServerFailure(SERVERS[2], is_silent=False, delay=0)):
        wait_for(prometheus, f"min(count_over_time(keepalive_build_info[{WINDOW}s])) >= {MIN_SAMPLES}")
        equal(wrong_panels, {}, within=PATIENCE, what="the panels")

    # A tile without data must not show a green 0.
    for title, panel in PANELS.items():
        if panel["type"] == "stat" and "$instance" in panel["targets"][0]["expr"]:
            assert read_panel(prometheus, panel, instance="no-such-node") == {}, title
            assert panel["fieldConfig"]["defaults"]["noValue"] == "no data", title

    cluster.daemons[3].kill()
    silent_nodes = PANELS["Nodes that do not answer"]
    equal(lambda: read_panel(prometheus, silent_nodes), {"": 1}, within=PATIENCE, what="a dead node")

"""Dashboard and alert rules name only what the daemon really exports, with labels that it really has."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from keepalive_py.control.metrics import Exposition, capacity_metrics
from keepalive_py.dataplane.capacity.usage import CONNTRACK, Usage
from keepalive_py.health.override import Action, Override
from keepalive_py.pytest_plugin import StartDaemon

HERE = Path(__file__).resolve().parents[3] / "examples" / "monitoring"
FROM_PROMETHEUS = {"instance", "job", "le"}
NOT_IN_MEMORY = {  # they need a routing daemon, eBPF, a real server, other nodes, or a problem
    "keepalive_server_ejected": {"service", "server"},
    "keepalive_server_handshakes_begun_total": {"service", "server"},
    "keepalive_server_handshakes_completed_total": {"service", "server"},
    "keepalive_cluster_connected": set(),
    "keepalive_replication_member_connected": {"member"},
    "keepalive_replication_connections": {"kind"},
    "keepalive_replication_delay_seconds": {"member"},
    "keepalive_sampled_handshakes_total": {"service", "result"},
    "keepalive_server_sampled_handshakes_total": {"service", "server", "result"},
    "keepalive_problem": {"kind", "severity"},
    "keepalive_bgp_session_established": {"session", "neighbour"},
    "keepalive_bgp_session_needed": {"session", "neighbour"},
    "keepalive_toa_insert_healthy": set(),
    "keepalive_toa_insert_packets_total": {"result"},
    "keepalive_module_works": {"module"},
    "keepalive_module_events_total": {"module", "name", "cpu"},
}
SELECTOR = re.compile(r"(?<!\")\b((?:keepalive|process)_\w+)(?:\{([^}]*)\})?")
GROUPING = re.compile(r"\b(?:by|on) \(([^)]*)\)")

CONFIG = """
vrrp_instance web {
 interface eth0
 virtual_router_id 7
 virtual_ipaddress {
  192.0.2.77
 }
}
bgp_announcer {
 prefix 192.0.2.0/24
 uplink left {
  interface eth1
 }
}
virtual_server 192.0.2.10 80 {
 delay_loop 5
 lb_algo rr
 lb_kind NAT
 protocol TCP
 sorry_server 10.0.0.9 80
 depool_threshold 50%
 damping_half_life 60
 real_server 10.0.0.1 80 {
  TCP_CHECK {
   retry 0
  }
 }
}
"""

Exported = dict[str, set[str]]  # the labels of each name


@pytest.fixture
async def exported(mock_daemon: StartDaemon) -> Exported:
    lb = await mock_daemon(CONFIG)
    lb.balancer.overrides.put(Override(action=Action.DRAIN, server="10.0.0.1", by="me"))
    await lb.advance(60)
    await lb.runtime.backend.refresh()
    capacity = Exposition()  # a table in memory has no conntrack
    counts = {name: {CONNTRACK: 0} for name in ("evicted_sessions", "dropped_connections")}
    capacity_metrics(capacity, {"resources": Usage(1, 2).resources(), **counts})
    text = b"".join([*await lb.runtime.backend.metrics(), *capacity.chunks()]).decode()
    found = {name: set(labels) for name, labels in NOT_IN_MEMORY.items()}
    for name, inside in re.findall(r"^(\w+)(?:\{(.*)\})? \S+$", text, re.MULTILINE):
        found.setdefault(name, set()).update(re.findall(r'(\w+)="', inside))
    return found


def dashboard_expressions() -> Iterator[str]:
    def walk(value: Any) -> Iterator[str]:
        if isinstance(value, dict):
            yield from (value[name] for name in ("expr", "definition") if isinstance(value.get(name), str))
            value = list(value.values())
        if isinstance(value, list):
            for each in value:
                yield from walk(each)

    yield from walk(json.loads((HERE / "grafana.json").read_text()))


def alert_expressions() -> Iterator[str]:
    """Each `expr:` of the rules; a folded one goes on in deeper lines."""
    text = (HERE / "alerts.yml").read_text()
    for found in re.finditer(r"^( +)expr: (.*(?:\n\1 +\S.*)*)", text, re.MULTILINE):
        yield found[2].removeprefix(">-").strip()


def wrong(expression: str, exported: Exported) -> Iterator[str]:
    """Names and labels that nobody exports."""
    names = SELECTOR.findall(expression)
    known = FROM_PROMETHEUS.union(*(exported.get(name, set()) for name, _ in names))
    for name, inside in names:
        labels = set(re.findall(r"(\w+)\s*(?:=~|!=|!~|=)", inside))
        if name not in exported:
            yield name
        else:
            yield from labels - exported[name] - FROM_PROMETHEUS
    if "keepalive:" in expression:  # the recorded series have the labels of nodes and addresses
        known |= {"vip"}
    for group in GROUPING.findall(expression):
        yield from {word.strip() for word in group.split(",")} - known


@pytest.mark.slow
@pytest.mark.parametrize("source", [dashboard_expressions, alert_expressions])
async def test_every_name_and_every_label_is_exported(source: Any, exported: Exported) -> None:
    expressions = list(source())
    assert len(expressions) > 12
    assert [(each, name) for each in expressions for name in wrong(each, exported)] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("expression", "found"),
    [
        ("keepalive_server_upp == 0", ["keepalive_server_upp"]),
        ('keepalive_server_up{vs="web"} == 0', ["vs"]),
        ("sum by (instance, vip) (keepalive_server_up)", ["vip"]),
        ("rate(keepalive_probe_lag_seconds[5m])", ["keepalive_probe_lag_seconds"]),
        ('up{job="keepalive_py"} == 0', []),
    ],
)
async def test_a_mistake_is_seen(expression: str, found: list[str], exported: Exported) -> None:
    assert list(wrong(expression, exported)) == found


def test_panels_do_not_overlap() -> None:
    board = json.loads((HERE / "grafana.json").read_text())
    taken: set[tuple[int, int]] = set()
    for panel in board["panels"]:
        place = panel["gridPos"]
        cells = {
            (x, y)
            for x in range(place["x"], place["x"] + place["w"])
            for y in range(place["y"], place["y"] + place["h"])
        }
        assert place["x"] + place["w"] <= 24, panel["title"]
        assert not cells & taken, panel["title"]
        taken |= cells
    assert len({panel["id"] for panel in board["panels"]}) == len(board["panels"])

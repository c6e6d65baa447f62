"""What a node concludes from the keys of its cluster. No etcd is needed."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from keepalive_py.cluster.etcd import Item, Snapshot
from keepalive_py.cluster.keys import Keys
from keepalive_py.cluster.maintenance import MaintenanceLock
from keepalive_py.cluster.nodes import NodeDescription, disagreements
from keepalive_py.cluster.overrides import VALUE, ClusterOverrides, format_value, name_of, parse_value
from keepalive_py.cluster.position import REPAIR_KEY, Position
from keepalive_py.health.override import Action, Key, Override, Overrides
from keepalive_py.system.state_directory import StateDirectory


def snapshot(revision: int, cluster_id: str = "a", repair: str | None = None) -> Snapshot:
    return Snapshot(cluster_id, revision, {} if repair is None else {REPAIR_KEY: Item(repair, 1)})


async def test_an_older_etcd_is_recognized_after_a_restart(tmp_path: Path) -> None:
    state = StateDirectory(str(tmp_path))
    position = Position(state, "web")
    assert not position.is_outdated(snapshot(5))  # nothing is known yet
    position.follow(snapshot(100, repair="lvs1 1"))
    await position.save()
    again = Position(state, "web")
    await again.load()
    assert not again.is_outdated(snapshot(100, repair="lvs1 1"))
    assert again.is_outdated(snapshot(99, repair="lvs1 1"))
    assert again.is_outdated(snapshot(200, cluster_id="b"))
    assert not again.is_outdated(snapshot(99, repair="lvs2 7"))  # another node has repaired it
    other = Position(state, "mail")
    await other.load()
    assert not other.is_outdated(snapshot(1))


def test_disagreements_are_among_nodes_with_the_same_servers() -> None:
    nodes = {
        "lvs1": {"pool": "x", "down": ["a", "b"]},
        "lvs2": {"pool": "x", "down": ["a"]},
        "lvs3": {"pool": "y", "down": []},
    }
    assert disagreements(nodes) == {"b": ["lvs1"]}


async def test_a_node_that_described_itself_before_it_had_services_is_compared(mock_daemon):
    lb = await mock_daemon("virtual_server 192.0.2.1 80 {\nprotocol TCP\nreal_server 10.0.0.1 80 {\n}\n}\n")
    services = []
    early, late = (NodeDescription(lambda: services, list, str, Mock(), list, AsyncMock()) for _ in range(2))
    before = (await early.describe())["pool"]
    services += lb.balancer.services
    assert (await early.describe())["pool"] == (await late.describe())["pool"] != before


@pytest.mark.parametrize("service", ["", "[192.0.2.10]:tcp:80", "[a@b]:0"])
def test_an_override_is_read_as_it_was_written(service: str) -> None:
    override = Override(
        action=Action.WEIGHT, server="[2001:db8::1]:80", service=service, weight=3, by="anna", cluster=True
    )
    assert Keys(VALUE, parse_value).read(name_of(override.key), format_value([override])).overrides == [
        override
    ]


class Table:
    """The overrides of a node; `deletions` records who deleted which."""

    def __init__(self, *overrides: Override) -> None:
        self.overrides = Overrides()
        self.deletions: list[tuple[str, str]] = []
        for override in overrides:
            self.overrides.put(override)

    def shared(self) -> list[Override]:
        return [override for override in self.overrides if override.cluster]

    def share(self, values: Mapping[Key, Sequence[Override]], by: str) -> None:
        for key, shared in values.items():
            present = self.overrides.all_of(key)
            self.overrides.set(key, [*shared, *(each for each in present if not each.cluster)])
            if present and not self.overrides.all_of(key):
                self.deletions.append((key[1], by))


def drain(server: str, *, cluster: bool = True, expires_at: float = 0.0) -> Override:
    return Override(action=Action.DRAIN, server=server, cluster=cluster, expires_at=expires_at)


def items(*overrides: Override) -> dict[str, Item]:
    return {name_of(override.key): Item(format_value([override]), 1) for override in overrides}


async def test_a_complete_update_removes_what_is_gone_and_keeps_local_overrides() -> None:
    table = Table(drain("a"), drain("b", cluster=False), drain("c"))
    await ClusterOverrides(table).update(items(drain("c"), drain("d", expires_at=1.0)), is_complete=True)
    assert [override.server for override in table.overrides.by_key.values()] == ["b", "c"]
    assert table.deletions == [("a", "the cluster")]


async def test_a_team_does_not_replace_what_an_operator_has_set_on_this_node() -> None:
    local = drain("a", cluster=False)
    table = Table(local)
    of_team = Override(action=local.action, server="a", by="shop", by_team=True, cluster=True)
    await ClusterOverrides(table).update(items(of_team), is_complete=False)
    await ClusterOverrides(table).update({}, is_complete=True)
    assert list(table.overrides.by_key.values()) == [local]


async def test_a_deletion_has_an_author() -> None:
    table = Table(drain("a"), drain("b", cluster=False))
    changes = {"a": Item(json.dumps({"deleted_by": "anna"}), 2), "b": Item(None, 3)}
    await ClusterOverrides(table).update(changes, is_complete=False)
    assert table.deletions == [("a", "anna")]


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"action": "stop"}', "[" * 100000])
async def test_an_invalid_value_has_no_effect(text: str) -> None:
    table = Table()
    await ClusterOverrides(table).update({"a": Item(text, 1)}, is_complete=False)
    assert not table.overrides.by_key


@pytest.mark.parametrize(
    ("text", "node"),
    [
        ('{"node": "lvs1", "action": "drained", "by": "anna", "of_a_newer_version": 1}', "lvs1"),
        ('{"node": "lvs1", "action": "drained", "by": "anna", "expires_at": "never"}', None),
        ('{"node": "lvs1"}', None),
        ("[]", None),
        ("7", None),
    ],
)
def test_an_outage_is_known_to_nodes_of_an_older_version(text: str, node: str | None) -> None:
    outage = MaintenanceLock("lvs9").read(Item(text, 1))
    assert (None if outage is None else outage.node) == node


def test_a_server_beyond_a_shortened_list_is_no_disagreement():
    nodes = {
        "lvs1": {"down": ["a", "b"], "down_count": 3},
        "lvs2": {"down": ["b", "c"], "down_count": 2},
    }
    assert disagreements(nodes) == {"a": ["lvs1"]}

"""The members of session replication, from what the nodes of a cluster publish."""

from __future__ import annotations

import asyncio
from pathlib import Path

from keepalive_py.sessions.replication.members import ADDRESS_FIELD, MAX_ABSENCE, ClusterMembers
from keepalive_py.system.state_directory import StateDirectory


def nodes(*addresses: object) -> list[dict[str, object]]:
    return [{ADDRESS_FIELD: address} for address in addresses]


def test_a_node_that_is_gone_stays_a_member_for_a_day(tmp_path: Path) -> None:
    members = ClusterMembers(StateDirectory(str(tmp_path / "state")))
    assert members.update(nodes("10.2.0.1", "10.2.0.2"), now=1000.0)
    assert not members.update(nodes("10.2.0.1"), now=2000.0)
    assert not members.update(nodes("10.2.0.1"), now=2000.0 + MAX_ABSENCE - 1)
    assert set(members.addresses) == {"10.2.0.1", "10.2.0.2"}
    assert members.update(nodes("10.2.0.1"), now=2000.0 + MAX_ABSENCE)
    assert members.addresses == ("10.2.0.1",)


def test_a_node_returns(tmp_path: Path) -> None:
    members = ClusterMembers(StateDirectory(str(tmp_path / "state")))
    for now, present in ((1.0, ["10.2.0.1"]), (2.0, []), (3.0, ["10.2.0.1"])):
        members.update(nodes(*present), now)
    assert not members.update(nodes(), MAX_ABSENCE + 2.5)


def test_members_survive_a_restart_without_etcd(tmp_path: Path) -> None:
    state = StateDirectory(str(tmp_path / "state"))
    members = ClusterMembers(state)
    members.update(nodes("10.2.0.1", "2001:db8::1"), now=1.0)
    asyncio.run(members.save())
    restarted = ClusterMembers(state)
    asyncio.run(restarted.load())
    assert set(restarted.addresses) == {"10.2.0.1", "2001:db8::1"}


def test_nodes_without_replication_are_no_members(tmp_path: Path) -> None:
    members = ClusterMembers(StateDirectory(str(tmp_path / "state")))
    assert not members.update([{}, *nodes("", None, 7, "node1")], now=1.0)

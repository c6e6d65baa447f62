"""Overrides and drains with different reasons do not end each other."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest
from daemon_rig import Announced, Rig, Start, virtual_server
from until import until

from keepalive_py.control.http.errors import ApiError
from keepalive_py.node.drains import ALL, Drain, Drains
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format

A, B = "10.1.0.1", "10.1.0.2"
TWO = virtual_server(A, B)
TARGET = {"server": A, "service": "", "vip": "", "node": False}
NODE = {"server": "", "node": True}
DEFAULTS = {"weight": None, "seconds": 0.0, "reason": "", "force": False}

# What an operator sets, and the weight that the server then has. None: it is not in the table.
DECISIONS = [
    pytest.param({"action": "disable"}, None, id="disable"),
    pytest.param({"action": "disable", "server": f"{A}:80"}, None, id="disable of a port"),
    pytest.param({"action": "weight", "weight": 7}, 7, id="weight"),
    pytest.param({"action": "drain", "seconds": 86400.0}, 0, id="longer drain"),
]


async def create(rig: Rig, action: str, by: str = "root", **more: Any) -> dict[str, Any]:
    return await rig.runtime.backend.create_override({**TARGET, **DEFAULTS, "action": action, **more}, by)


async def delete(rig: Rig, by: str = "root", **more: Any) -> dict[str, Any]:
    return await rig.runtime.backend.delete_override({**TARGET, **more}, by)


async def weight(rig: Rig) -> int | None:
    await rig.balancer.writer.wait_synced()
    return (await rig.table())["TCP 10.0.0.1:80"].get(f"{A}:80")


def reasons(rows: list[dict[str, Any]]) -> list[str]:
    return [row["reason"] for row in rows]


@pytest.mark.parametrize(("decision", "expected"), DECISIONS)
@pytest.mark.parametrize("is_operator_first", [True, False])
@pytest.mark.parametrize("reason", ["", "deployment"])
async def test_a_deployment_leaves_an_operators_decision(
    start: Start, decision: dict[str, Any], expected: int | None, is_operator_first: bool, reason: str
) -> None:
    rig = await start(TWO)
    steps = [{**decision, "reason": "repair"}, {"action": "drain", "reason": "deployment", "seconds": 600.0}]
    if decision["action"] == "weight" and not is_operator_first:
        await create(rig, **steps[1])
        with pytest.raises(ApiError, match="would have no effect"):
            await create(rig, **steps[0])
        return
    for step in steps if is_operator_first else reversed(steps):
        assert (await create(rig, **step))["replaced"] == []
    assert await weight(rig) == (None if expected is None else 0)
    answer = await delete(rig, reason=reason)
    assert reasons(answer["deleted"]) == ["deployment"]
    assert reasons(answer["kept"]) == ["repair"]
    assert await weight(rig) == expected
    assert (await delete(rig))["kept"] == []
    assert await weight(rig) == 1


@pytest.mark.parametrize(("decision", "expected"), DECISIONS)
async def test_the_timeout_of_a_drain_leaves_it_too(
    start: Start, decision: dict[str, Any], expected: int | None
) -> None:
    rig = await start(TWO)
    await create(rig, **decision, reason="repair")
    await create(rig, "drain", reason="deployment", seconds=0.01)
    await until(lambda: rig.balancer.event_log.ring[-1].kind == "override_expired")
    assert await weight(rig) == expected
    with pytest.raises(ApiError, match="no override with the reason `deployment`") as caught:
        await delete(rig, reason="deployment")
    assert caught.value.status == 404
    assert await weight(rig) == expected


async def test_an_exception_to_a_disable_is_none_to_a_later_drain(start: Start) -> None:
    rig = await start(TWO)
    await create(rig, "disable", reason="repair")
    await create(rig, "weight", server=f"{A}:80", weight=5, reason="canary")
    assert await weight(rig) == 5
    await create(rig, "drain", reason="deployment")
    assert await weight(rig) == 0
    await delete(rig, reason="deployment")
    assert await weight(rig) == 5


async def test_overrides_of_the_same_millisecond_keep_their_order(start: Start, monkeypatch) -> None:
    rig = await start(TWO)
    now = time.time()
    monkeypatch.setattr(time, "time", lambda: now)
    await create(rig, "disable", reason="repair")
    await create(rig, "weight", server=f"{A}:80", weight=5, reason="canary")
    assert await weight(rig) == 5


async def test_another_actor_makes_no_exception_to_a_drain_that_keeps_others(start: Start) -> None:
    rig = await start(TWO)
    await create(rig, "drain", reason="deployment", keep_others=True)
    with pytest.raises(ApiError, match="no effect"):
        await create(rig, "weight", server=f"{A}:80", weight=5, reason="autoscaler")
    assert await weight(rig) == 0


async def test_the_drain_of_one_port_is_no_exception_to_a_disable(start: Start) -> None:
    rig = await start(TWO)
    await create(rig, "disable", reason="repair")
    await create(rig, "drain", server=f"{A}:80", reason="deployment")
    assert await weight(rig) is None


@pytest.mark.parametrize(("first", "second"), [("", ""), ("a", "a"), ("a", ""), ("", "a")])
async def test_equal_or_absent_reasons_replace_each_other(start: Start, first: str, second: str) -> None:
    rig = await start(TWO)
    await create(rig, "disable", by="anna", reason=first)
    answer = await create(rig, "weight", weight=3, reason=second)
    assert reasons(answer["replaced"]) == [first]
    assert f"this replaces: {A} disabled by anna" in rig.lines[-1]
    assert await weight(rig) == 3
    await delete(rig)
    assert await weight(rig) == 1


async def test_keep_others_leaves_an_override_without_a_reason(start: Start) -> None:
    rig = await start(TWO)
    await create(rig, "disable")
    await create(rig, "drain", reason="deployment", keep_others=True)
    await delete(rig, reason="deployment")
    assert await weight(rig) is None


async def test_without_a_reason_a_caller_ends_its_own_drain(start: Start) -> None:
    rig = await start(TWO)
    await create(rig, "drain", by="ci for anna", reason="deployment")
    await create(rig, "drain", reason="repair", seconds=3600.0)
    assert reasons((await delete(rig, by="ci"))["deleted"]) == ["deployment"]


async def test_the_list_has_the_covered_ones_and_their_connections(start: Start) -> None:
    rig = await start(TWO)
    await create(rig, "disable", reason="repair")
    await create(rig, "drain", reason="deployment")
    rows = (await rig.runtime.backend.list_overrides({"server": "", "service": ""}))["overrides"]
    shown = [(row["reason"], row["covered"], row["remaining"]) for row in rows]
    assert shown == [("repair", False, 0), ("deployment", True, 0)]


async def test_all_survive_a_restart_and_an_earlier_release_reads_the_prevailing_one(
    start: Start, tmp_path: Path
) -> None:
    rig = await start(TWO, state=str(tmp_path))
    await create(rig, "disable")
    await create(rig, "drain", reason="deployment", keep_others=True)
    await rig.stop(keep_table=True)
    saved = StateDirectory(str(tmp_path)).load(Format("overrides.json", 2), dict)["overrides"]
    assert saved[-1]["action"] == "disable"
    again = await start(TWO, dataplane=rig.dataplane, state=str(tmp_path))
    assert reasons((await delete(again, prefer="disable"))["kept"]) == ["deployment"]
    assert await weight(again) == 0


@pytest.mark.parametrize("target", [NODE, {"server": "", "vip": "192.0.2.1"}])
async def test_a_deployment_leaves_the_longer_drain_of_an_address(
    start: Start, target: dict[str, Any]
) -> None:
    rig = await start(TWO)
    drains = Announced(rig, "192.0.2.1").drains
    name = target.get("vip", ALL)
    await create(rig, "drain", **target, reason="repair")
    await create(rig, "drain", **target, reason="deployment", seconds=600.0)
    assert reasons((await delete(rig, **target))["kept"]) == ["repair"]
    await create(rig, "drain", **target, reason="deployment", seconds=0.01)
    await until(lambda: len(drains.all_of(name, 0.0)) == 1)
    with pytest.raises(ApiError, match="no override with the reason"):
        await delete(rig, **target, reason="deployment")
    assert drains.current[name].reason == "repair"
    assert reasons((await create(rig, "drain", **target))["replaced"]) == ["repair"]
    await delete(rig, **target)
    assert drains.current == {}


async def test_all_drains_of_the_node_survive_a_restart(tmp_path: Path) -> None:
    both = [Drain(reason="repair"), Drain(reason="deployment", expires_at=time.time() + 600)]
    before, after = Drains(StateDirectory(str(tmp_path))), Drains(StateDirectory(str(tmp_path)))
    before.set(ALL, both[::-1])
    await before.close()
    await after.load()
    await after.close()
    assert after.all_of(ALL, time.time()) == both

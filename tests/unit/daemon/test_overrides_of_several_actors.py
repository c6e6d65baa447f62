"""Overrides and drains with different reasons do not end each other."""

from __future__ import annotations

import contextlib
import itertools
import time
from pathlib import Path
from typing import Any

import pytest
from daemon_rig import Announced, Rig, Start, virtual_server
from until import until

from keepalive_py.control.http.errors import ApiError
from keepalive_py.health.actors import MAX_PER_AUTHOR
from keepalive_py.health.override import Action, Override, Overrides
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
    await create(rig, "weight", server=f"{A}:80", weight=5, reason="repair")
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
    await create(rig, "weight", server=f"{A}:80", weight=5, reason="repair")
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


@pytest.mark.parametrize(("first", "second"), [("", ""), ("a", "a")])
async def test_equal_reasons_replace_each_other(start: Start, first: str, second: str) -> None:
    rig = await start(TWO)
    await create(rig, "disable", by="anna", reason=first)
    answer = await create(rig, "weight", weight=3, reason=second)
    assert reasons(answer["replaced"]) == [first]
    assert f"this replaces: {A} disabled by anna" in rig.lines[-1]
    assert await weight(rig) == 3
    await delete(rig)
    assert await weight(rig) == 1


TARGETS = [{}, {"server": f"{A}:80"}, {"service": "10.0.0.1:80"}]
ACTIONS = [
    {"action": "disable"},
    {"action": "drain"},
    *({"action": "weight", "weight": each} for each in (0, 5)),
]


@pytest.mark.parametrize(("first", "second"), [("a", "b"), ("a", ""), ("", "b")])
@pytest.mark.parametrize("decision", ACTIONS[:3], ids=str)
async def test_another_reason_brings_no_server_back(start: Start, decision, first: str, second: str) -> None:
    rig = await start(TWO)
    await create(rig, **decision, reason=first)
    expected = await weight(rig)
    for target, action, seconds in itertools.product(TARGETS, ACTIONS, (0.0, 60.0)):
        if decision["action"] == "drain" and action["action"] != "drain" and not target and not second:
            continue  # the next test
        try:
            await create(rig, **action, **target, reason=second, seconds=seconds)
        except ApiError as error:
            assert (error.code, action["weight"]) == ("no-effect", 5)  # noqa: PT017
            continue
        assert await weight(rig) in (expected, None)
        overrides = rig.balancer.overrides
        await overrides.delete([each for each in overrides.overrides if each.reason == second], "root")
        assert await weight(rig) == expected


@pytest.mark.parametrize("action", [ACTIONS[0], ACTIONS[3]], ids=str)
async def test_a_disable_or_weight_without_a_reason_replaces_a_drain(start: Start, action) -> None:
    rig = await start(TWO)
    await create(rig, "drain", reason="new kernel")
    assert reasons((await create(rig, **action))["replaced"]) == ["new kernel"]
    await delete(rig, prefer="disable")
    assert await weight(rig) == 1


async def test_a_drain_does_not_cut_the_connections_of_an_exception(start: Start) -> None:
    rig = await start(TWO)
    await create(rig, "disable", reason="repair")
    await create(rig, "weight", server=f"{A}:80", weight=5, reason="repair")
    await create(rig, "drain", server=f"{A}:80")
    assert await weight(rig) == 0


def test_each_weight_of_a_burst_is_the_newest() -> None:
    overrides = Overrides()
    overrides.put(Override(action=Action.DRAIN, server=B, created_at=5000.0))  # from a wrong clock
    for number, author in enumerate(("anna", "ci", "ci", "ben", "ci", "anna"), 1):
        at = overrides.next_timestamp(1000.0)
        overrides.put(
            Override(
                action=Action.WEIGHT, server=A, weight=number, by=author, reason=str(number), created_at=at
            )
        )
        assert overrides.by_key["", A].weight == number
        assert at < 1001.0


async def test_a_weight_replaces_its_authors_earlier_one_unless_it_keeps_others(start: Start) -> None:
    rig = await start(TWO)
    await create(rig, "weight", by="anna", weight=3, reason="old disk")
    for step in (10, 50):
        await create(rig, "weight", weight=step, reason=f"canary {step}")
    await create(rig, "weight", weight=70, reason="peak", keep_others=True)
    assert reasons((await delete(rig))["kept"]) == ["canary 50", "old disk"]


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [(("ci", True), ("ci", True), 5), (("ci", True), ("other", True), 0),
     (("root", False), ("root", False), 0), (("root", False), ("root", True), 0)],
)  # fmt: skip
async def test_only_the_token_that_has_set_weight_0_replaces_it(
    start: Start, first, second, expected
) -> None:
    rig = await start(TWO)
    await create(rig, "weight", by=first[0], by_token=first[1], weight=0, reason="load 99")
    with contextlib.nullcontext() if expected else pytest.raises(ApiError, match="no effect"):
        await create(rig, "weight", by=second[0], by_token=second[1], weight=5, reason="load 10")
    assert await weight(rig) == expected


@pytest.mark.slow
@pytest.mark.parametrize("target", [{}, NODE])
async def test_the_limit_of_an_author_evicts_nothing_and_spares_others(start: Start, target) -> None:
    rig = await start(TWO)
    Announced(rig, "192.0.2.1")
    for job in range(MAX_PER_AUTHOR):
        await create(rig, "drain", **target, by=f"ci for person {job}", by_token=True, reason=f"job {job}")
    with pytest.raises(ApiError, match=f"limit of {MAX_PER_AUTHOR}"):
        await create(rig, "drain", **target, by="ci", by_token=True, reason="one more")
    await create(rig, "drain", **target, by="ci", by_token=True, reason="job 0")
    await create(rig, "drain", **target, reason="repair")
    assert len((await delete(rig, **target))["kept"]) == MAX_PER_AUTHOR
    if not target:
        await create(rig, "disable", by="ci", by_token=True, reason="disk")
        assert await weight(rig) is None


@pytest.mark.slow
async def test_a_longer_stored_list_loads_whole_and_costs_linear_work(
    start: Start, tmp_path: Path, monkeypatch
) -> None:
    count = 1000
    stored = [
        Override(action=Action.WEIGHT, server=A, weight=n, by="root", reason=f"load {n}", created_at=float(n))
        for n in range(1, count + 1)
    ]
    content = {"overrides": [override.as_json() for override in stored]}
    StateDirectory(str(tmp_path)).save(Format("overrides.json", 2), content)
    comparisons = itertools.count()
    is_equal = Override.__eq__
    monkeypatch.setattr(Override, "__eq__", lambda *both: next(comparisons) >= 0 and is_equal(*both))
    rig = await start(TWO, state=str(tmp_path))
    assert await weight(rig) == count
    await create(rig, "drain", by="anna")
    assert len((await delete(rig, by="anna"))["kept"]) == count
    assert len((await create(rig, "weight", weight=7, reason="load 0"))["replaced"]) == count
    await delete(rig)
    assert await weight(rig) == 1
    assert next(comparisons) < 10 * count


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


@pytest.mark.slow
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


@pytest.mark.slow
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
    assert (await create(rig, "drain", **target))["replaced"] == []
    assert reasons((await delete(rig, **target))["still_drained"]) == ["repair"]
    assert (await delete(rig, **target))["still_drained"] == []
    assert drains.current == {}


async def test_all_drains_of_the_node_survive_a_restart(tmp_path: Path) -> None:
    both = [Drain(reason="repair"), Drain(reason="deployment", expires_at=time.time() + 600)]
    before, after = Drains(StateDirectory(str(tmp_path))), Drains(StateDirectory(str(tmp_path)))
    before.set(ALL, both[::-1])
    await before.close()
    await after.load()
    await after.close()
    assert after.all_of(ALL, time.time()) == both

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


def still_out():
    return pytest.raises(ApiError, match="still has an override")


@pytest.mark.parametrize(("decision", "expected"), DECISIONS)
@pytest.mark.parametrize("is_operator_first", [True, False])
@pytest.mark.parametrize("reason", ["", "deployment"])
async def test_a_deployment_leaves_an_operators_decision(
    start: Start, decision: dict[str, Any], expected: int | None, is_operator_first: bool, reason: str
) -> None:
    rig = await start(TWO)
    steps = [{**decision, "reason": "repair"}, {"action": "drain", "reason": reason, "seconds": 600.0}]
    for step in steps if is_operator_first else reversed(steps):
        with still_out() if "weight" in step and not is_operator_first else contextlib.nullcontext():
            assert (await create(rig, **step))["replaced"] == []
    assert await weight(rig) == (None if expected is None else 0)
    answer = await delete(rig, reason=reason)
    assert (reasons(answer["deleted"]), reasons(answer["kept"])) == ([reason], ["repair"])
    with still_out() as caught:
        await delete(rig, reason=reason)
    assert (caught.value.status, reasons(caught.value.details["rest"])) == (409, ["repair"])
    assert await weight(rig) == expected
    assert (await delete(rig, reason="repair"))["kept"] == []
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


async def test_overrides_of_the_same_millisecond_keep_their_order(start: Start, monkeypatch) -> None:
    rig = await start(TWO)
    now = time.time()
    monkeypatch.setattr(time, "time", lambda: now)
    for value in (5, 3, 4):
        await create(rig, "weight", weight=value, reason=f"load {value}")
        assert await weight(rig) == value


async def test_equal_reasons_replace_each_other(start: Start) -> None:
    rig = await start(TWO)
    await create(rig, "disable", by="anna", reason="a")
    assert reasons((await create(rig, "weight", weight=3, reason="a"))["replaced"]) == ["a"]
    assert f"this replaces: {A} disabled by anna" in rig.lines[-1]
    assert await weight(rig) == 3


TARGETS = [{}, {"server": f"{A}:80"}, {"service": "10.0.0.1:80"}]
WAYS_OUT = [{"action": "disable"}, {"action": "drain"}, {"action": "weight", "weight": 0}]


@pytest.mark.parametrize("reason", ["", "a"])
@pytest.mark.parametrize("way_out", WAYS_OUT, ids=str)
@pytest.mark.parametrize("narrower", TARGETS[1:], ids=str)
async def test_a_narrower_weight_is_no_exception_but_waits(start: Start, way_out, narrower, reason) -> None:
    rig = await start(TWO)
    await create(rig, **way_out, reason=reason)
    with still_out():
        await create(rig, "weight", **narrower, weight=5, reason=reason)
    assert not await weight(rig)
    (out,) = (override for override in rig.balancer.overrides.overrides if override.strictness)
    await delete(rig, reason=reason, created_at=out.created_at)
    assert await weight(rig) == 5


async def test_the_most_specific_weight_applies(start: Start) -> None:
    rig = await start(TWO)
    for value, target in enumerate(TARGETS, 2):
        await create(rig, "weight", **target, weight=value)
        assert await weight(rig) == value
    with pytest.raises(ApiError, match="would have no effect"):
        await create(rig, "weight", **TARGETS[1], weight=9)


async def test_a_reason_ends_all_that_has_it_within_the_scope(start: Start) -> None:
    rig = await start(TWO)
    for way_out, target in zip(WAYS_OUT, TARGETS, strict=True):
        await create(rig, **way_out, **target, reason="a")
    assert len((await delete(rig, service="TCP 10.0.0.1:80", reason="a"))["deleted"]) == 1
    assert len((await delete(rig, reason="a"))["deleted"]) == 2


@pytest.mark.parametrize("target", [{}, NODE])
async def test_repeating_a_plain_drain_only_lengthens_it(start: Start, target) -> None:
    rig = await start(TWO)
    Announced(rig, "192.0.2.1")
    ends = []
    for seconds in (600.0, 60.0, 6000.0, 0.0, 60.0):
        reply = await create(rig, "drain", **target, seconds=seconds)
        ends.append((reply.get("overrides") or reply["addresses"])[0]["expires_at"])
    assert ends[0] == ends[1] < ends[2]
    assert ends[3:] == [0, 0]


async def test_a_plain_enable_ends_the_weight_only_if_nothing_else_keeps_the_server_out(start: Start) -> None:
    rig = await start(TWO)
    await create(rig, "weight", weight=5)
    await create(rig, "drain", reason="disk")
    with still_out():
        await delete(rig)
    await delete(rig, reason="disk")
    for action in ("drain", "disable"):
        await create(rig, action)
    await delete(rig)
    assert await weight(rig) == 5
    await delete(rig)
    assert await weight(rig) == 1


def test_each_weight_of_a_burst_is_the_newest() -> None:
    overrides = Overrides()
    overrides.put(Override(action=Action.DRAIN, server=B, created_at=5000.0))  # from a wrong clock
    for number, author in enumerate(("anna", "ci", "ci", "ben", "ci", "anna"), 1):
        at = overrides.next_timestamp(1000.0, [A, B])
        overrides.put(
            Override(
                action=Action.WEIGHT, server=A, weight=number, by=author, reason=str(number), created_at=at
            )
        )
        assert overrides.by_key["", A].weight == number
        assert at < 1001.0


async def test_a_tokens_weight_replaces_its_earlier_one_unless_it_keeps_others(start: Start) -> None:
    rig = await start(TWO)
    await create(rig, "weight", by="anna", weight=3, reason="old disk")
    for step in (10, 50):
        await create(rig, "weight", by="ci", by_token=True, weight=step, reason=f"canary {step}")
    await create(rig, "weight", by="ci", by_token=True, weight=70, reason="peak", keep_others=True)
    assert reasons((await delete(rig, reason="peak"))["kept"]) == ["canary 50", "old disk"]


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
    with contextlib.nullcontext() if expected else still_out():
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
    assert len((await delete(rig, **target, reason="repair"))["kept"]) == MAX_PER_AUTHOR
    if not target:
        await create(rig, "disable", by="ci", by_token=True, reason="disk")
        assert await weight(rig) is None


@pytest.mark.slow
async def test_a_longer_stored_list_loads_whole_and_costs_linear_work(
    start: Start, tmp_path: Path, monkeypatch
) -> None:
    count = 1000
    stored = [
        Override(
            action=Action.WEIGHT,
            server=A,
            weight=n,
            by="root",
            by_token=True,
            reason=f"load {n}",
            created_at=float(n),
        )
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
    assert len((await create(rig, "weight", weight=7, by_token=True, reason="0"))["replaced"]) == count
    await delete(rig, reason="0")
    assert await weight(rig) == 1
    assert next(comparisons) < 10 * count


async def test_keep_others_leaves_an_override_without_a_reason(start: Start) -> None:
    rig = await start(TWO)
    await create(rig, "disable")
    await create(rig, "drain", reason="deployment", keep_others=True)
    await delete(rig, reason="deployment")
    assert await weight(rig) is None


@pytest.mark.parametrize("target", [{}, NODE])
async def test_without_a_reason_only_a_token_ends_its_own_drain(start: Start, target) -> None:
    rig = await start(TWO)
    Announced(rig, "192.0.2.1")
    await create(rig, "drain", **target, by="ci for anna", by_token=True, reason="deployment")
    await create(rig, "drain", **target, reason="repair", seconds=3600.0)
    for by, by_token in (("root", False), ("root", True), ("ci", False)):
        with still_out():
            await delete(rig, **target, by=by, by_token=by_token)
    assert reasons((await delete(rig, **target, by="ci", by_token=True))["deleted"]) == ["deployment"]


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
    assert reasons((await delete(rig, **target, reason="deployment"))["kept"]) == ["repair"]
    await create(rig, "drain", **target, reason="deployment", seconds=0.01)
    await until(lambda: len(drains.all_of(name, 0.0)) == 1)
    with still_out():
        await delete(rig, **target, reason="deployment")
    assert drains.current[name].reason == "repair"
    assert (await create(rig, "drain", **target))["replaced"] == []
    assert reasons((await delete(rig, **target))["still_drained"]) == ["repair"]
    assert (await delete(rig, **target, reason="repair"))["still_drained"] == []
    assert drains.current == {}


async def test_all_drains_of_the_node_survive_a_restart(tmp_path: Path) -> None:
    both = [Drain(reason="repair"), Drain(reason="deployment", expires_at=time.time() + 600)]
    before, after = Drains(StateDirectory(str(tmp_path))), Drains(StateDirectory(str(tmp_path)))
    before.set(ALL, both[::-1])
    await before.close()
    await after.load()
    await after.close()
    assert after.all_of(ALL, time.time()) == both

"""Drains, disables and weights by operators: in the table, in time, over a reload and a restart."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from daemon_rig import Announced, Rig, Start, config_of, virtual_server
from until import until

from keepalive_py.config.blocks.real_server import Departure
from keepalive_py.control.http.errors import ApiError
from keepalive_py.daemon.control_backend import ControlBackend
from keepalive_py.daemon.overrides.store import FILE
from keepalive_py.dataplane.interface import Counters
from keepalive_py.net import Endpoint, parse_address
from keepalive_py.system import clocks
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format

A, B = "10.1.0.1", "10.1.0.2"
VS = "TCP 10.0.0.1:80"
TWO = virtual_server(A, B)
BOTH_VIPS = TWO + virtual_server(A, B, address="10.0.0.2")
NOTHING = {"server": "", "service": "", "vip": "", "node": False}
ORDER = {**NOTHING, "action": "drain", "weight": None, "seconds": 0.0, "reason": "", "force": False}


def control(rig: Rig) -> ControlBackend:
    return rig.runtime.backend


async def give(rig: Rig, action: str, server: str, **more: Any) -> dict[str, Any]:
    return await control(rig).create_override({**ORDER, "action": action, "server": server, **more}, "alice")


async def lift(rig: Rig, server: str, **more: Any) -> dict[str, Any]:
    return await control(rig).delete_override({**NOTHING, "server": server, **more}, "bob")


def kinds(rig: Rig) -> list[str]:
    return [entry.kind for entry in rig.balancer.event_log.ring]


async def test_a_drain_and_its_end(start: Start) -> None:
    rig = await start(TWO)
    found = await give(rig, "drain", A, reason="new disk")
    assert (found["applied"], found["persisted"]) == (True, False)
    assert (await rig.table())[VS] == {f"{A}:80": 0, f"{B}:80": 1}
    assert rig.lines[-1] == f"{A} drained by alice: new disk"
    await lift(rig, A, reason="new disk")
    assert (await rig.table())[VS] == {f"{A}:80": 1, f"{B}:80": 1}
    assert kinds(rig)[-2:] == ["override_set", "override_deleted"]


async def test_disabled_and_weighed(start: Start) -> None:
    rig = await start(TWO)
    await give(rig, "disable", f"{A}:80")
    await give(rig, "weight", B, weight=7)
    assert (await rig.table())[VS] == {f"{B}:80": 7}


async def test_of_one_virtual_server_or_of_all(start: Start) -> None:
    rig = await start(BOTH_VIPS)
    await give(rig, "drain", A, service="10.0.0.2:80")
    assert await rig.table() == {
        VS: {f"{A}:80": 1, f"{B}:80": 1},
        "TCP 10.0.0.2:80": {f"{A}:80": 0, f"{B}:80": 1},
    }
    with pytest.raises(ApiError, match="still has an override"):
        await give(rig, "weight", A, weight=5)
    found = await rig.table()
    assert (found[VS][f"{A}:80"], found["TCP 10.0.0.2:80"][f"{A}:80"]) == (5, 0)


async def test_the_last_one_stays_unless_forced(start: Start) -> None:
    rig = await start(TWO)
    await give(rig, "drain", A)
    with pytest.raises(ApiError, match=r"no server would be left .* \[10.0.0.1\]:tcp:80") as caught:
        await give(rig, "disable", B)
    assert (caught.value.status, caught.value.code) == (409, "would-empty")
    assert (await rig.table())[VS][f"{B}:80"] == 1
    await give(rig, "drain", B, force=True)
    assert (await rig.table())[VS] == {f"{A}:80": 0, f"{B}:80": 0}
    assert kinds(rig)[-1] == "pool_emptied_by_override"
    await lift(rig, B)
    assert kinds(rig)[-1] == "pool_refilled"


async def test_an_empty_pool_is_said_when_checks_take_the_last_one(start: Start) -> None:
    rig = await start(TWO)
    await give(rig, "drain", A)
    await rig.fails(B)
    assert (await rig.table())[VS] == {f"{A}:80": 0}
    assert "pool_emptied_by_override" in kinds(rig)
    assert any("every server that is up is drained or disabled" in line for line in rig.lines)


async def test_what_health_keeps_out_stays_out(start: Start) -> None:
    rig = await start(TWO)
    await rig.fails(A)
    await give(rig, "weight", A, weight=9)
    assert (await rig.table())[VS] == {f"{B}:80": 1}
    await rig.passes(A)
    assert (await rig.table())[VS][f"{A}:80"] == 9


async def test_inhibited_with_weight_0_gets_no_other_weight(start: Start) -> None:
    rig = await start(TWO.replace("TCP_CHECK", "inhibit_on_failure\n TCP_CHECK"))
    await rig.fails(A)
    await give(rig, "weight", A, weight=9)
    assert (await rig.table())[VS] == {f"{A}:80": 0, f"{B}:80": 1}


async def test_it_ends_in_time(start: Start, monkeypatch) -> None:
    rig = await start(TWO)
    steering = rig.balancer.overrides
    await give(rig, "drain", A, seconds=3600.0)
    assert (await rig.table())[VS][f"{A}:80"] == 0
    monkeypatch.setattr(clocks, "now", lambda: time.time() + 3601)
    steering._on_timer()
    await rig.balancer.writer.wait_synced()
    assert (await rig.table())[VS][f"{A}:80"] == 1
    assert kinds(rig)[-1] == "override_expired"


async def test_a_timer_ends_it(start: Start) -> None:
    rig = await start(TWO)
    journal = rig.balancer.event_log
    await give(rig, "drain", A, seconds=0.05)
    while kinds(rig)[-1] != "override_expired":
        await asyncio.wait_for(journal.wait_after(journal.number), 30)


async def test_it_outlives_a_reload(start: Start) -> None:
    rig = await start(TWO)
    await give(rig, "drain", A)
    await rig.reload(config_of(TWO.replace("lb_algo rr", "lb_algo wrr")))
    assert (await rig.table())[VS] == {f"{A}:80": 0, f"{B}:80": 1}


@pytest.mark.slow
async def test_it_outlives_a_restart(start: Start, tmp_path: Path) -> None:
    state = str(tmp_path / "state")
    rig = await start(TWO, state=state)
    assert (await give(rig, "drain", A, reason="disk", seconds=3600.0))["persisted"] is True
    await give(rig, "drain", "10.1.0.2", seconds=0.05, force=True)  # over before the next start
    await rig.stop(keep_table=True)
    await asyncio.sleep(0.06)
    again = await start(TWO, dataplane=rig.dataplane, state=state)
    assert (await again.table())[VS] == {f"{A}:80": 0, f"{B}:80": 1}
    (override,) = again.balancer.overrides.overrides.by_key.values()
    assert (override.by, override.reason) == ("alice", "disk")


@pytest.mark.slow
async def test_a_damaged_memory_is_no_memory(start: Start, tmp_path: Path) -> None:
    state = str(tmp_path / "state")
    StateDirectory(state).save(
        Format("overrides.json", 2), {"overrides": [3, {"action": "explode", "server": A}, {"server": A}]}
    )
    rig = await start(TWO, state=state)
    assert (await rig.table())[VS] == {f"{A}:80": 1, f"{B}:80": 1}


async def test_how_many_connections_are_left(start: Start) -> None:
    rig = await start(BOTH_VIPS)
    endpoint = Endpoint(parse_address(A), 80)
    for number, key in enumerate(await rig.dataplane.read(), 1):
        rig.dataplane.set_counters(key, Counters(active_connections=number), endpoint)
    await give(rig, "drain", A)
    found = (await control(rig).list_overrides({"server": A, "service": ""}))["overrides"]
    assert [(each["servers"], each["active_connections"]) for each in found] == [(2, 3)]
    assert (await control(rig).list_overrides({"server": B, "service": ""}))["overrides"] == []


@pytest.mark.parametrize(
    ("more", "status", "text"),
    [
        ({"server": "10.9.9.9"}, 404, "there is no real server `10.9.9.9`"),
        ({"server": A, "service": "10.0.0.9"}, 404, "there is no virtual server `10.0.0.9`"),
        ({"server": ""}, 400, "give one of `server`, `vip` and `node`"),
        ({"server": A, "node": True}, 400, "and no more"),
        ({"server": "", "vip": "192.0.2.1", "service": "x"}, 400, "`service` belongs to a `server`"),
        ({"server": "", "vip": "192.0.2.1"}, 503, "there is no bgp_announcer"),
        ({"server": "", "node": True}, 503, "there is no bgp_announcer"),
        ({"server": "", "node": True, "action": "disable"}, 400, "is for a server"),
        ({"server": A, "action": "weight"}, 400, "`weight` belongs to the action weight"),
        ({"server": A, "weight": 3}, 400, "`weight` belongs to the action weight"),
    ],
)
async def test_orders_that_cannot_be(start: Start, more: dict[str, Any], status: int, text: str) -> None:
    rig = await start(TWO)
    with pytest.raises(ApiError) as caught:
        await control(rig).create_override({**ORDER, **more}, "alice")
    assert caught.value.status == status
    assert text in caught.value.message
    assert not rig.balancer.overrides.overrides.by_key


async def test_an_address_takes_back_what_was_wanted_of_its_ports(start: Start) -> None:
    rig = await start(BOTH_VIPS)
    await give(rig, "drain", f"{A}:80")
    await give(rig, "disable", A, service="10.0.0.2")
    found = await lift(rig, A)
    assert [each["server"] for each in found["deleted"]] == [f"{A}:80", A]


async def test_nothing_to_take_back_is_an_error_only_for_an_unknown_server(start: Start) -> None:
    rig = await start(TWO)
    assert (await lift(rig, A))["deleted"] == []
    with pytest.raises(ApiError, match="there is no real server") as caught:
        await lift(rig, "10.1.0.9")
    assert (caught.value.status, caught.value.hint) == (404, "")


async def test_several_servers_are_judged_together(start: Start) -> None:
    rig = await start(virtual_server(A, B, "10.1.0.3"))
    for names, text in (
        (f"{A},{B},10.1.0.3", "no server would be left"),
        (f"{A},10.9.9.9", "no real server"),
    ):
        with pytest.raises(ApiError, match=text):
            await give(rig, "drain", names)
    assert not rig.balancer.overrides.overrides.by_key
    await give(rig, "drain", f"{A}, {B}")
    with pytest.raises(ApiError, match="no real server"):
        await lift(rig, f"{A},10.9.9.9")
    assert list((await rig.table())[VS].values()) == [0, 0, 1]
    await lift(rig, f"{A},{B}")
    assert list((await rig.table())[VS].values()) == [1, 1, 1]


def shop(*hosts: int) -> str:
    return "".join(virtual_server(A, B, address=f"10.0.0.{host}", more="name shop") for host in hosts)


async def weights_of_a(rig: Rig) -> list[int]:
    await rig.balancer.writer.wait_synced()
    return [servers[f"{A}:80"] for _, servers in sorted((await rig.table()).items())]


@pytest.mark.parametrize(("service", "expected"), [("shop", 0), ("", 0), ("10.0.0.1:80", 1)])
async def test_a_name_takes_its_overrides_to_the_addresses_that_it_gains(start, service, expected):
    rig = await start(shop(1))
    team = control(rig).create_team_backend(frozenset({"shop"}))
    await team.create_override({**ORDER, "server": A, "service": service}, "shop")
    await rig.reload(config_of(shop(1, 2)))
    assert await weights_of_a(rig) == [0, expected]
    await rig.reload(config_of(shop(2)))
    await rig.reload(config_of(shop(1, 2).replace("name shop", "")))
    assert await weights_of_a(rig) == [0, 1]


@pytest.mark.slow
async def test_an_order_by_name_ends_only_as_a_whole(start, tmp_path):
    rig = await start(shop(1, 2), state=str(tmp_path))
    await give(rig, "drain", A, service="shop")
    with pytest.raises(ApiError, match=r"also covers \[10.0.0.1\]:tcp:80") as caught:
        await lift(rig, A, service="10.0.0.2:80")
    assert caught.value.hint.endswith(f"keepalive-ctl undrain {A} --service shop")
    await rig.stop(keep_table=True)
    rig = await start(shop(1, 2, 3), state=str(tmp_path))
    assert await weights_of_a(rig) == [0, 0, 0]
    await rig.reload(config_of(shop(3)))
    await lift(rig, A, service="10.0.0.3:80")
    await rig.reload(config_of(shop(1, 2, 3, 4)))
    assert await weights_of_a(rig) == [1, 1, 1, 1]


@pytest.mark.slow
async def test_an_order_of_the_last_release_covers_its_address_and_later_ones(start, tmp_path):
    stored = {"action": "drain", "server": A, "service": "[10.0.0.1]:tcp:80", "given_as": "shop", "set_at": 1}
    content = {"overrides": [stored], "names": {"shop": ["[10.0.0.1]:tcp:80", "[10.0.0.2]:tcp:80"]}}
    StateDirectory(str(tmp_path)).save(FILE, content)
    for _ in range(2):
        rig = await start(shop(1, 2, 3), state=str(tmp_path))
        assert await weights_of_a(rig) == [0, 1, 0]
        await give(rig, "weight", B, weight=2)  # saves the file
        await rig.stop(keep_table=True)


async def test_a_name_replaces_its_order_also_after_a_move(start):
    rig = await start(shop(1))
    await give(rig, "weight", A, service="shop", weight=0)
    await rig.reload(config_of(shop(2)))
    await give(rig, "weight", A, service="shop", weight=5)
    assert await weights_of_a(rig) == [5]
    await give(rig, "weight", A, service="10.0.0.2:80", weight=7)
    assert [override.weight for override in rig.balancer.overrides.overrides] == [7]


async def test_an_order_for_one_address_leaves_that_of_the_whole_name(start):
    rig = await start(shop(1))
    await give(rig, "drain", A, service="shop", reason="job")
    await rig.reload(config_of(shop(1, 2)))
    await give(rig, "disable", A, service="10.0.0.1:80", reason="job")
    assert (await rig.table())["TCP 10.0.0.2:80"][f"{A}:80"] == 0


@pytest.mark.parametrize(
    ("given", "ending"),
    [("shop", "shop"), ("10.0.0.1:80", "10.0.0.1:80"), ("shop", "TCP 10.0.0.1:80"), ("shop", "")],
)
async def test_an_override_can_be_ended_when_its_service_is_gone(start, given, ending):
    rig = await start(shop(1))
    await give(rig, "drain", A, service=given, reason="retired")
    await rig.reload(config_of(virtual_server(B, address="10.0.0.2")))
    with pytest.raises(ApiError, match="no virtual server"):
        await lift(rig, A, service="10.0.0.1:81", reason="retired")
    assert len((await lift(rig, A, service=ending, reason="retired"))["deleted"]) == 1


@pytest.fixture
async def announced(start: Start) -> tuple[Rig, Announced]:
    rig = await start(TWO)
    return rig, Announced(rig, "192.0.2.1")


async def test_an_address_and_the_node_are_drained_by_the_announcer(announced: tuple[Rig, Announced]) -> None:
    rig, work = announced
    await give(rig, "drain", "", vip="192.0.2.1", reason="tests", seconds=60.0)
    await give(rig, "drain", "", node=True)
    assert set(work.drains.current) == {"192.0.2.1", "all"}
    assert (work.drains.current["192.0.2.1"].by, work.drains.current["192.0.2.1"].reason) == (
        "alice",
        "tests",
    )
    assert work.woken == 2
    found = (await control(rig).list_overrides({"server": "", "service": ""}))["addresses"]
    assert [(each["vip"], each["node"], each["states"]) for each in found] == [
        ("192.0.2.1", False, {"192.0.2.1": "announced"}),
        ("", True, {"192.0.2.1": "announced"}),
    ]
    await lift(rig, "", node=True)
    await lift(rig, "", vip="192.0.2.1", reason="tests")
    assert work.drains.current == {}
    assert kinds(rig)[-4:] == ["address_drained", "address_drained", "address_undrained", "address_undrained"]


@pytest.mark.parametrize("vip", ["192.0.2.9", "nonsense"])
async def test_an_address_that_is_not_announced(announced: tuple[Rig, Announced], vip: str) -> None:
    rig, work = announced
    with pytest.raises(ApiError):
        await give(rig, "drain", "", vip=vip)
    with pytest.raises(ApiError):
        await lift(rig, "", vip=vip)
    assert (await lift(rig, "", vip="192.0.2.1"))["deleted"] == []
    assert work.woken == 0


@pytest.mark.slow
@pytest.mark.usefixtures("short_back_off")
async def test_what_could_not_be_written_down_is_said_and_written_later(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = StateDirectory(str(tmp_path))
    rig = await start(TWO, state=str(tmp_path))
    assert (await give(rig, "drain", A))["persisted"]
    with monkeypatch.context() as full:
        full.setattr(StateDirectory, "save", lambda *_: False)
        assert not (await lift(rig, A))["persisted"]
        await asyncio.sleep(0.05)
        assert sum("Cannot save overrides" in line for line in rig.lines) == 1
        assert state.load(Format("overrides.json", 2), dict)["overrides"]
    await until(lambda: "Overrides are saved again" in rig.lines)
    assert not state.load(Format("overrides.json", 2), dict)["overrides"]


async def test_a_leaving_server_does_not_count_as_the_last_one(start: Start) -> None:
    rig = await start(TWO)
    leaver = rig.balancer.services[0].servers[1]
    leaver.count(-1)
    leaver.rs = replace(leaver.rs, departure=Departure.DRAINING)
    leaver.count(1)
    with pytest.raises(ApiError, match="no server would be left"):
        await give(rig, "drain", A)


async def test_one_family_of_a_mark_stays_empty_beside_the_other(start: Start) -> None:
    rig = await start(
        "".join(
            f"virtual_server fwmark 3 {{\nlb_algo rr\nlb_kind NAT\nreal_server {server} 80 {{\n}}\n}}\n"
            for server in (A, "fd00::1")
        )
    )
    await give(rig, "drain", A, force=True)
    await give(rig, "weight", "fd00::1", weight=5)
    assert [kind for kind in kinds(rig) if kind.startswith("pool_")] == ["pool_emptied_by_override"]
    assert control(rig).status()["services"]["emptied_by_override"] == 1


async def test_a_removed_service_is_not_counted_as_empty(start: Start) -> None:
    other = virtual_server(B, address="10.0.0.2")
    rig = await start(virtual_server(A) + other)
    await give(rig, "drain", A, force=True)
    await rig.reload(config_of(other))
    assert control(rig).status()["services"]["emptied_by_override"] == 0

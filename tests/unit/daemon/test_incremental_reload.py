"""A reload touches what changed, and ends with the table that a start would have."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
from daemon_rig import Rig, Start, virtual_server

from keepalive_py.control.reloads import ReloadRequest
from keepalive_py.net import Endpoint, Family, Protocol, parse_address
from keepalive_py.plan.steps import DeleteDestination
from keepalive_py.plan.table import ServiceKey

VIPS = [f"10.0.0.{number}" for number in range(1, 7)]
SERVERS = [f"192.0.2.{number}" for number in range(1, 5)]


async def reload(rig: Rig, text: str) -> None:
    rig.runtime.set_config(Path(rig.runtime.options.config_file), text)
    await rig.runtime.life_cycle.submit(ReloadRequest()).result()


@pytest.mark.slow
async def test_unchanged_virtual_servers_keep_their_state(start: Start) -> None:
    texts = [virtual_server(*SERVERS[:2], address=vip) for vip in VIPS[:3]]
    rig = await start("".join(texts), detail=0)
    await rig.fails(SERVERS[0])
    before, count = list(rig.balancer.services), len(rig.lines)
    configs = [service.vs for service in before]
    texts[1] = texts[1].replace("lb_algo rr", "lb_algo wrr")
    await reload(rig, "# moved by a line\n" + "".join(texts))
    assert rig.balancer.services == before
    assert [old is new.vs for old, new in zip(configs, before, strict=True)] == [True, False, True]
    assert "Activating 2 healthcheckers of 1 virtual servers" in rig.lines[count:]
    assert not [line for line in rig.lines[count:] if VIPS[0] in line]


@pytest.mark.slow
async def test_a_reload_without_changes_repairs_the_table(start: Start) -> None:
    text = virtual_server(*SERVERS[:2])
    rig = await start(text)
    complete = await rig.table()
    key = ServiceKey(Family.INET, Protocol.TCP, Endpoint(parse_address("10.0.0.1"), 80))
    await rig.dataplane.apply([DeleteDestination(key, Endpoint(parse_address(SERVERS[0]), 80))])
    assert await rig.table() != complete
    await reload(rig, text)
    assert await rig.table() == complete


async def test_random_edits_end_with_the_table_of_a_start(start: Start) -> None:
    dice = random.Random(1)

    def service(vip: str) -> str:
        servers = dice.sample(SERVERS, dice.randint(1, 3))
        more = dice.choice(["", "", "persistence_timeout 60", f"sorry_server {SERVERS[3]} 80"])
        return virtual_server(*servers, address=vip, more=more)

    texts = {vip: service(vip) for vip in VIPS[:4]}
    rig = await start("".join(texts.values()))
    for _ in range(15):
        vip = dice.choice(VIPS)
        if dice.random() < 0.3:
            texts.pop(vip, None)
        else:
            texts[vip] = service(vip)
        names = list(texts)
        if dice.random() < 0.3:
            dice.shuffle(names)
        defaults = dice.choice(["", "", "global_defs {\n smtp_alert on\n}\n"])
        text = defaults + "".join(texts[name] for name in names)
        await reload(rig, text)
        await rig.passes(*(server for server in SERVERS if rig.checkers(f"[{server}]:tcp:80")))
        fresh = await start(text)
        assert await rig.dataplane.read() == await fresh.dataplane.read()
        assert [each.vs for each in rig.balancer.services] == [each.vs for each in fresh.balancer.services]
        assert rig.balancer.probes.subscriptions.keys() == {
            checker for each in rig.balancer.services for checker in each.checkers()
        }

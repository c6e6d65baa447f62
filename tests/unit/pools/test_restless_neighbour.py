"""A neighbour whose pool changes, flaps and is drained all the time alters nothing for any other service.

The oracle is the same history beside a neighbour that rests. KEEPALIVE_HISTORIES plays more of them.
"""

import asyncio
import os
import random

import pytest

from keepalive_py.daemon.overrides import outcome

HISTORIES = range(int(os.environ.get("KEEPALIVE_HISTORIES", "3")))
TURNS = 40
TURN_TIME = 1.0  # s
SERVERS = [f"10.0.0.{number}:80" for number in (1, 2, 3)]
NEIGHBOUR = "192.0.2.99"
NAME = "neighbour.example"
MEMBERS = [f"10.3.0.{number}" for number in range(1, 7)]
CHECK = """
    TCP_CHECK {
        retry 1
    }
"""
NODE = """
global_defs {
    redispatch
}
bgp_announcer {
    prefix 192.0.2.0/24
    initial_check_timeout 10
}
"""


def block(head, *lines):
    return "\n".join((f"{head} {{", *lines, "}\n"))


def service(address, *lines):
    return block(f"virtual_server {address} 80", "protocol TCP", "lvs_method NAT", "lvs_sched wrr", *lines)


def server(name, check=CHECK):
    return block(f"real_server {name.replace(':', ' ')}", check)


def pool(name):
    return block(f"dns_pool {name} 80", "allowed_network 10.3.0.0/16", "min_ttl 0.2", CHECK)


RESTLESS = service(NEIGHBOUR, "delay_loop 1", "drain_timeout 1", server("10.3.1.1:80"), pool(NAME))
CONFIG = (
    NODE
    + service("192.0.2.1", "delay_loop 2", *map(server, SERVERS))
    + service("192.0.2.2", "delay_loop 900", server("10.0.1.1:80"))  # it outlasts initial_check_timeout
    + RESTLESS
)


async def stir(lb, chance):
    lb.set_dns(NAME, *chance.sample(MEMBERS, chance.randint(1, 4)))
    chance.choice((lb.fail, lb.recover))("10.3.1.1:80")
    await lb.drain("10.3.1.1:80")
    if chance.random() < 0.5:
        await lb.enable("10.3.1.1:80")


async def rest(lb, chance):
    pass


async def reload_the_same(lb, chance):
    assert await lb.reload()


async def play(mock_daemon, seed, beside):
    """Return what the other services have in the table and announce, four times in each turn."""
    lb = await mock_daemon(CONFIG)
    history = random.Random(seed)
    chance = random.Random(seed + 1)
    actions = [lb.fail, lb.recover, lb.recover_clients, lambda name: lb.fail_clients(name, "timeout")]
    seen = []
    for _ in range(TURNS):
        history.choice(actions)(history.choice(SERVERS[:2]))
        await beside(lb, chance)
        for _ in range(4):
            await lb.advance(TURN_TIME / 4)
            state = await lb.table() | await lb.announcements()
            seen.append({key: value for key, value in state.items() if NEIGHBOUR not in key})
    await lb.stop()
    await lb.clock.advance(-asyncio.get_running_loop().time() % 1)  # checks start in steps of the clock
    return seen


@pytest.mark.sampled
@pytest.mark.parametrize("seed", HISTORIES)
async def test_other_services_have_the_same_history_beside_a_restless_neighbour(
    mock_daemon, monkeypatch, seed
):
    # `enable` must not wait for the server's check, or the two histories would have different clocks.
    monkeypatch.setattr(outcome, "RETURN_TIMEOUT", 0)
    calm = await play(mock_daemon, seed, rest)
    assert calm[-1]["192.0.2.2"] == "announced"
    assert await play(mock_daemon, seed, stir) == calm


@pytest.mark.slow
async def test_reloads_of_the_same_file_do_not_prolong_the_wait_for_first_checks(mock_daemon):
    seen = await play(mock_daemon, 0, reload_the_same)
    assert seen[-1]["192.0.2.2"] == "announced"


async def test_a_tracked_file_of_another_service_still_counts_after_a_change(mock_daemon, tmp_path):
    path = tmp_path / "maintenance"
    path.write_text("0\n")
    tracked = block("track_file maintenance", f"file {path}", "weight 0")
    check = block("FILE_CHECK", "track_file maintenance")
    lb = await mock_daemon(tracked + service("192.0.2.1", server(SERVERS[0], check)) + RESTLESS)
    lb.set_dns(NAME, MEMBERS[0])
    await lb.advance(5)
    assert f"{MEMBERS[0]}:80" in (await lb.table())[f"TCP {NEIGHBOUR}:80"]
    path.write_text("1\n")
    await lb.expect_service("TCP 192.0.2.1:80", {})

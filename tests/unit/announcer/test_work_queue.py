"""An announcer that looks only at what has changed does the same as one that always looks at everything."""

import asyncio
import os
import random

import pytest

from keepalive_py.announcer import work_queue
from keepalive_py.announcer.vip_states import VipStates

HISTORIES = range(int(os.environ.get("KEEPALIVE_HISTORIES", "3")))
NUMBERS = (1, 2, 3)
PORTS = (80, 443)
SERVICE = """
virtual_server 192.0.2.{number} {port} {{
    protocol TCP
    lvs_method NAT
    lvs_sched wrr
    delay_loop 2
    real_server 10.0.0.{number} {port} {{
        TCP_CHECK {{
            retry 0
        }}
    }}
}}
"""
CONFIG = """
bgp_announcer {
    prefix 192.0.2.0/24
    withdraw_after 0.3
    hold_down 2
    drain_time 2
    damping_half_life 20
}
""" + "".join(SERVICE.format(number=number, port=port) for number in NUMBERS for port in PORTS)


def with_weight(number, weight):
    head = f"real_server 10.0.0.{number} 80 {{"
    return CONFIG.replace(head, f"{head}\nweight {weight}")


async def play(mock_daemon, seed):
    lb = await mock_daemon(CONFIG)
    chance = random.Random(seed)
    drained = set()
    seen = []
    for turn in range(60):
        number = chance.choice(NUMBERS)
        if chance.random() < 0.15:
            await (lb.undrain if number in drained else lb.drain)(f"192.0.2.{number}")
            drained ^= {number}
        else:
            chance.choice((lb.fail, lb.recover, lb.recover))(f"10.0.0.{number}:{chance.choice(PORTS)}")
        if turn % 10 == 9:
            await lb.reload(with_weight(number, turn // 10 % 3))
        await lb.advance(chance.uniform(0.1, 3))
        rows = lb.announcer.status()["vips"].values()
        # The text begins with the time of day at which damping ends.
        shown = [(row["state"], row["damped"], row["why"].rpartition("; ")[2]) for row in rows]
        seen.append((await lb.announcements(), shown))
    await lb.stop()
    await lb.clock.advance(-asyncio.get_running_loop().time() % 1)  # checks start in steps of the clock
    return seen


@pytest.mark.sampled
@pytest.mark.parametrize("seed", HISTORIES)
async def test_no_change_needs_the_safety_net(mock_daemon, monkeypatch, seed):
    monkeypatch.setattr(work_queue, "ROUTINE_COUNT", len(NUMBERS))
    with monkeypatch.context() as patch:
        patch.setattr(VipStates, "pool_change_to", lambda *_: None)
        expected = await play(mock_daemon, seed)
    assert len({state for states, _ in expected for state in states.values()}) >= 3
    monkeypatch.setattr(work_queue, "ROUTINE_COUNT", 0)
    assert await play(mock_daemon, seed) == expected


@pytest.mark.slow
async def test_a_reload_and_a_failure_have_only_their_own_address_evaluated(mock_daemon, monkeypatch):
    monkeypatch.setattr(work_queue, "ROUTINE_COUNT", 0)
    lb = await mock_daemon(CONFIG)
    await lb.advance(20)
    evaluated = set()
    evaluate = VipStates._evaluate_address

    def record(self, address, *arguments, **options):
        evaluated.add(str(address))
        evaluate(self, address, *arguments, **options)

    monkeypatch.setattr(VipStates, "_evaluate_address", record)
    await lb.reload(with_weight(2, 5))
    for port in PORTS:
        lb.fail(f"10.0.0.2:{port}")
    await lb.advance(10)
    await lb.expect_announced("192.0.2.1", "192.0.2.3")
    assert evaluated == {"192.0.2.2"}

"""The multiplied weights of a slow start or an agent, when servers are replaced and the daemon restarts."""

import pytest
from lab.played_pool import config, publish, weights

from keepalive_py.health.verdict import Passed


async def test_servers_that_stand_in_keep_their_share(failing, start):
    lb = await start(config("slow_start 600"), 1, 2, 3, 4)
    failing.update((6, 7, 8))
    await publish(lb, 5, 6, 7, 8, seconds=5)
    table = await weights(lb)
    assert [table[number] for number in (1, 2, 3, 4)] == [10] * 4
    assert table[5] <= 10


async def test_weights_from_the_table_are_not_multiplied_again(start):
    lb = await start(config("slow_start 5\nreal_server 10.4.0.9 8080 {\n}"), 1, 2, is_saved=False)
    await lb.advance(6)
    lb.set_dns("shop.service.consul")
    await lb.stop()
    await lb.start()
    assert await weights(lb) == {1: 10, 2: 10, 9: 10}


async def test_the_percentage_of_an_agent_outlasts_a_restart(start):
    servers = "".join(
        f"real_server 10.3.0.{n} 8080 {{\nAGENT_CHECK {{\nconnect_port 9999\n}}\n}}\n" for n in (1, 2)
    )
    lb = await start(config(servers))
    lb.set_results("10.3.0.1:8080", Passed(weight=1, percent=10), check="AGENT_CHECK")
    await lb.advance(10)
    assert await weights(lb) == {1: 1, 2: 10}
    await lb.stop()
    await lb.start()
    assert await weights(lb) == {1: 1, 2: 10}


async def test_all_definitions_of_a_service_have_one_scale(mock_daemon):
    def definition(number, lines=""):
        server = f"real_server 10.0.0.{number} 80 {{\n}}"
        return (
            f"virtual_server 192.0.2.1 80 {{\nprotocol TCP\nlb_kind NAT\nlb_algo wrr\n{lines}\n{server}\n}}\n"
        )

    lb = await mock_daemon(definition(1, "slow_start 5") + definition(2))
    await lb.advance(6)
    assert list((await lb.table()).values()) == [{"10.0.0.1:80": 10, "10.0.0.2:80": 10}]
    assert await lb.reload(definition(1) + definition(2))
    assert list((await lb.table()).values()) == [{"10.0.0.1:80": 1, "10.0.0.2:80": 1}]


@pytest.mark.parametrize(
    ("scheduler", "configured", "in_table"),
    [
        ("wrr", [4, 1, 1], [40, 10, 10]),
        ("wlc", [1, 30], [3, 90]),
        ("wlc", [1, 51], [1, 51]),
        ("wlc", [1, 300], [1, 300]),
        ("wrr", [10, 10], [10, 10]),
        ("mh", [1, 1], [1, 1]),
        ("sh", [1, 1], [1, 1]),
    ],
)
async def test_the_factor_stays_within_what_the_scheduler_bears(mock_daemon, scheduler, configured, in_table):
    servers = "".join(f"real_server 10.0.0.{n} 80 {{\nweight {w}\n}}\n" for n, w in enumerate(configured, 1))
    settings = f"protocol TCP\nlb_kind NAT\nlb_algo {scheduler}\nslow_start 5"
    lb = await mock_daemon(f"virtual_server 192.0.2.1 80 {{\n{settings}\n{servers}}}\n")
    (table,) = (await lb.table()).values()
    assert list(table.values()) == in_table

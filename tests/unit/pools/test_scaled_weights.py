"""The multiplied weights of a slow start or an agent, when servers are replaced and the daemon restarts."""

from lab.played_pool import config, publish, weights

from keepalive_py.health.verdict import Passed


async def test_servers_that_stand_in_keep_their_share(failing, start):
    lb = await start(config("slow_start 600"), 1, 2, 3, 4)
    failing.update((6, 7, 8))
    await publish(lb, 5, 6, 7, 8, seconds=5)
    table = await weights(lb)
    assert [table[number] for number in (1, 2, 3, 4)] == [100] * 4
    assert table[5] <= 100


async def test_weights_from_the_table_are_not_multiplied_again(start):
    lb = await start(config("slow_start 5\nreal_server 10.4.0.9 8080 {\n}"), 1, 2, is_saved=False)
    await lb.advance(6)
    lb.set_dns("shop.service.consul")
    await lb.stop()
    await lb.start()
    assert await weights(lb) == {1: 100, 2: 100, 9: 100}


async def test_the_percentage_of_an_agent_outlasts_a_restart(start):
    servers = "".join(
        f"real_server 10.3.0.{n} 8080 {{\nAGENT_CHECK {{\nconnect_port 9999\n}}\n}}\n" for n in (1, 2)
    )
    lb = await start(config(servers))
    lb.set_results("10.3.0.1:8080", Passed(weight=1, percent=10), check="AGENT_CHECK")
    await lb.advance(10)
    assert await weights(lb) == {1: 10, 2: 100}
    await lb.stop()
    await lb.start()
    assert await weights(lb) == {1: 10, 2: 100}


async def test_all_definitions_of_a_service_have_one_scale(mock_daemon):
    def definition(number, lines=""):
        server = f"real_server 10.0.0.{number} 80 {{\n}}"
        return (
            f"virtual_server 192.0.2.1 80 {{\nprotocol TCP\nlb_kind NAT\nlb_algo wrr\n{lines}\n{server}\n}}\n"
        )

    lb = await mock_daemon(definition(1, "slow_start 5") + definition(2))
    await lb.advance(6)
    assert list((await lb.table()).values()) == [{"10.0.0.1:80": 100, "10.0.0.2:80": 100}]
    assert await lb.reload(definition(1) + definition(2))
    assert list((await lb.table()).values()) == [{"10.0.0.1:80": 1, "10.0.0.2:80": 1}]

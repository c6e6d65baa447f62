"""The clients of a server that joins a pool, or that has only a part of its weight."""

import asyncio
from collections import Counter

import pytest
from lab.chain import SERVERS, VIP, ask, service

from keepalive_py.lab.waiting import eventually

FIRST, SECOND = list(SERVERS)[:2]
PAIR = {FIRST: 1, SECOND: 1}


def clients(chain, count):
    answers = Counter()
    for _ in range(count):
        with chain.connect(VIP[4]) as connection:
            answers[ask(connection)[0]] += 1
    return answers


def test_a_slow_start_works_at_the_default_weight(chain):
    check = "TCP_CHECK {\nwarmup 0\nretry 0\n}"
    chain.stop_server(SECOND)
    chain.run(service(4, 80, "slow_start 3600", "delay_loop 0.2", weights=PAIR, method="NAT", each=check))
    eventually(lambda: "Removing service" in chain.daemon.tail(), within=20, what=chain.daemon.tail)
    chain.start_server(SECOND)
    eventually(lambda: clients(chain, 11)[SECOND], within=20, what=chain.daemon.tail)
    assert clients(chain, 110) == {FIRST: 100, SECOND: 10}


def test_an_agent_works_at_the_default_weight(chain):
    percent = {SERVERS[FIRST][4]: 100, SERVERS[SECOND][4]: 100}

    def answer(_, writer):
        writer.write(b"%d%%\n" % percent[writer.get_extra_info("sockname")[0]])
        writer.close()

    chain.server.run(asyncio.start_server(answer, list(percent), 7777))
    check = "AGENT_CHECK {\nwarmup 0\nconnect_port 7777\n}"
    chain.run(service(4, 80, "delay_loop 0.2", "quorum 2", weights=PAIR, method="NAT", each=check))
    for share in (10, 50):
        percent[SERVERS[SECOND][4]] = share
        wanted = {FIRST: 10, SECOND: share // 10}
        eventually(
            lambda wanted=wanted: clients(chain, sum(wanted.values())) == wanted, within=20, what="shares"
        )
    assert "Lost quorum" not in chain.daemon.tail()


def rarely_checked(weights):
    check = "TCP_CHECK {\nretry 1\ndelay_before_retry 3600\n}"
    return service(4, 80, "delay_loop 3600", weights=weights, method="NAT", each=check)


def test_a_server_that_a_reload_adds_gets_clients_only_if_it_works(chain):
    chain.run(rarely_checked({FIRST: 1}))
    chain.stop_server(SECOND)
    chain.run(rarely_checked(PAIR))
    assert clients(chain, 10) == {FIRST: 10}
    chain.run(rarely_checked({FIRST: 1}))
    chain.start_server(SECOND)
    chain.run(rarely_checked(PAIR))
    eventually(lambda: clients(chain, 2)[SECOND], within=20, what=chain.daemon.tail)


@pytest.mark.parametrize(("out", "back"), [("drain", "undrain"), ("disable", "enable")])
def test_a_server_that_returns_gets_clients_only_if_it_works(chain, out, back):
    chain.run(rarely_checked(PAIR))
    chain.ctl(out, SERVERS[SECOND][4])
    chain.ctl(back, SERVERS[SECOND][4])
    assert clients(chain, 10) == {FIRST: 5, SECOND: 5}
    chain.ctl(out, SERVERS[SECOND][4])
    chain.stop_server(SECOND)
    chain.ctl(back, SERVERS[SECOND][4])
    assert clients(chain, 10) == {FIRST: 10}


def test_a_backup_keeps_the_clients_of_a_primary_that_returns_dead(chain):
    backup = f"real_server {SERVERS[SECOND][4]} "
    chain.run(rarely_checked(PAIR).replace(backup, f"backup_{backup}"))
    chain.ctl("drain", SERVERS[FIRST][4])
    chain.ctl("undrain", SERVERS[FIRST][4])
    assert clients(chain, 10) == {FIRST: 10}
    chain.ctl("drain", SERVERS[FIRST][4])
    chain.stop_server(FIRST)
    chain.ctl("undrain", SERVERS[FIRST][4])
    assert clients(chain, 10) == {SECOND: 10}

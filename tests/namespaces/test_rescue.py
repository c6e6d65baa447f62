"""How waiting clients are rescued, with nftables."""

import pytest
from lab.death_cases import NO_CHECKS
from lab.deaths import set_rules
from lab.rescue import Seen, count_abandoned, lose_answers
from lab.rescue_cases import *  # noqa: F403
from lab.rescue_cases import ask_together, require_early_rescue

from keepalive_py.lab.waiting import eventually


@pytest.fixture
def dataplane():
    return "nftables"


def test_a_lost_answer_is_not_repeated_with_the_address_of_its_server(make_pool):
    """The kernel forgets the SYN, and no server is ejected, because they all answer the node."""
    pool = make_pool()
    pool.run(pool.text("redispatch", NO_CHECKS))
    seen = Seen(pool)
    lose_answers(pool, "ip daddr 10.1.0.2")
    assert ask_together(pool, 2, timeout=0.9) == ["TimeoutError"] * 2
    entries = ["conntrack", "-L", "--dst", "10.99.0.1"]
    eventually(lambda: "SYN_SENT" not in pool.node.output(entries), within=20, what="the expiry")
    set_rules(pool.node)
    eventually(lambda: count_abandoned(pool) == 2, within=20, what="late answers")
    assert seen.untranslated == 0


def test_the_kernel_moves_the_clients_that_an_overloaded_server_drops(make_pool):
    """The server still completes other handshakes, so the daemon leaves it in the pool."""
    failed = {}
    pool = make_pool()
    set_rules(pool.hosts[0], "ip saddr 10.1.0.200 tcp flags syn drop")
    for keyword in ("observe_clients", "redispatch"):
        pool.run(pool.text(keyword, NO_CHECKS))
        with pool.traffic(50):
            answers = ask_together(pool, 40, source="10.1.0.200", timeout=4)
        failed[keyword] = answers.count("TimeoutError")
    assert failed["redispatch"] < failed["observe_clients"]
    assert not pool.logged("Ejecting")


@pytest.mark.parametrize("version", [4, 6])
def test_a_linux_client_is_recognized_behind_the_option_with_its_address(make_pool, version):
    pool = make_pool("FNAT", version)
    pool.client.sysctl("net.ipv4.tcp_timestamps", int(version == 6))
    pool.run("toa {\ninsert {\n}\n}\n" + pool.text("redispatch", NO_CHECKS))
    require_early_rescue(pool, Seen(pool))

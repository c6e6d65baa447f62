"""observe_clients with IPVS, for a daemon that has no nftables."""

import contextlib

import pytest
from lab.death_cases import NO_CHECKS, wait_for
from lab.deaths import PORT, Pool, set_rules
from lab.imitated_kernel import on_kernel


@pytest.fixture
def pool(tmp_path, method):
    with contextlib.closing(Pool(tmp_path, "ipvs", method, make=on_kernel("without_nftables"))) as built:
        for line in ("redispatch", "", "redispatch"):  # the source has to work again after its end
            built.run(built.text(line, NO_CHECKS))
        yield built


@pytest.mark.parametrize("method", ["NAT", "DR"])
def test_a_server_with_older_connections_is_ejected_and_returns(pool):
    victim = pool.hosts[1]
    with pool.connect(), pool.connect(), pool.traffic(10) as results:
        wait_for(results, 25)
        assert not {"clients_unobserved", "check_not_via_service"} & pool.problems().keys()
        for number, fault in enumerate(("silent", "crash"), 1):
            assert [each for each in results if each.has_failed] == []
            pool.fail(victim, fault)
            pool.wait_for_line(f"Ejecting service [{pool.address(victim)}]", number)
            wait_for(results, 10)
            pool.recover(victim)
            pool.wait_for_line("Readmitting service", number)
    assert pool.logged("uses the counters of IPVS") == 1


@pytest.mark.parametrize("method", ["NAT"])
def test_a_server_that_denies_only_this_node_stays_until_its_clients_fail(pool):
    set_rules(pool.hosts[1], f"ip saddr 10.2.0.1 tcp dport {PORT} reject with tcp reset")
    with pool.traffic(10) as results:
        wait_for(results, 30)
        assert not pool.logged("Ejecting")
        pool.fail(pool.hosts[1], "crash")
        pool.wait_for_line("Ejecting")

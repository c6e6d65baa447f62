"""`max_connections` and `max_connection_rate` with the nftables dataplane."""

import contextlib

import pytest
from lab.chain import VIP, ask, service
from lab.limit_cases import *  # noqa: F403
from lab.limit_cases import PATIENCE, count_places, fill, has_service_in, knock

from keepalive_py.dataplane.limits import rules
from keepalive_py.kernel import nft_deletions
from keepalive_py.kernel.nft_table import NamedTable, has_table
from keepalive_py.kernel_resources import DELETIONS_TABLE, LIMITS_TABLE
from keepalive_py.lab.waiting import eventually

ESTABLISHED_TIMEOUT = "net.netfilter.nf_conntrack_tcp_timeout_established"
DAYS = 432_000  # s, its default
HOUR = 3600  # s


def test_a_new_set_gives_no_places_to_clients_that_vanished_long_ago(chain):
    """An entry of conntrack that has an hour less than the timeout looks as if it was silent for an hour."""
    chain.node.sysctl(ESTABLISHED_TIMEOUT, DAYS - HOUR)
    chain.run(service(4, 80, "max_connections 3"))
    silent = fill(chain, 3)
    chain.node.sysctl(ESTABLISHED_TIMEOUT, DAYS)

    chain.run(service(4, 80, "max_connections 4"))

    assert count_places(chain.node) == 0
    fill(chain, 4)
    assert all(map(ask, silent))


def test_a_crowded_service_lets_nobody_pass_when_connections_close(chain):
    chain.run(service(4, 80, "max_connections 10"))
    held = fill(chain, 10)
    eventually(lambda: has_service_in(chain.node, rules.CROWDED), within=PATIENCE, what="the audit")
    held.pop().close()
    fill(chain, 1)


def test_no_service_stays_crowded_without_the_daemon(chain):
    chain.run(service(4, 80, "max_connections 10"))
    held = fill(chain, 10)
    eventually(lambda: has_service_in(chain.node, rules.CROWDED), within=PATIENCE, what="the count")
    chain.daemon.kill()
    eventually(lambda: not has_service_in(chain.node, rules.CROWDED), within=PATIENCE, what="the lease")
    assert count_places(chain.node) == len(held)


def test_a_rate_allows_the_clients_of_a_whole_second_at_once(chain):
    chain.run(service(4, 80, "max_connection_rate 40"))
    knock(chain, 40, 40)
    assert not has_service_in(chain.node, rules.COUNTERS["max_connection_rate"])


def test_a_packet_shows_whether_the_kernel_frees_places(chain, monkeypatch):
    assert chain.node.call(nft_deletions.frees_deleted_elements) is True

    # As on an old kernel, the set stays full although it does not have the key.
    build = nft_deletions._rules

    def build_with_a_lost_place(port):
        built = build(port)
        built.elements["deleted"] = {b"lost": (b"", "")}
        return built

    monkeypatch.setattr(nft_deletions, "_rules", build_with_a_lost_place)
    assert chain.node.call(nft_deletions.frees_deleted_elements) is False
    assert not has_table(DELETIONS_TABLE, str(chain.node.path))


@pytest.mark.release  # CI has this with nftables
def test_two_thousand_services_have_their_limits_after_a_restart(chain):
    ports = range(1000, 3000)
    limits = "max_connections 2", "max_connection_rate 100"
    blocks = [service(4, port, *limits) for port in ports]

    def read_table():
        with contextlib.closing(NamedTable(LIMITS_TABLE, str(chain.node.path))) as table:
            return table.read_handle(), all(table.lookups().get(name) for name in ("before_balance", "early"))

    def wait_for_new_table(former):
        def find():
            handle, has_rules = read_table()
            return has_rules and handle != former and handle

        return eventually(find, within=6 * PATIENCE, what=chain.daemon.tail, every=2)

    chain.run(*blocks)
    first = wait_for_new_table(None)
    held = [chain.connect(VIP[4], port) for port in ports[::200]]
    chain.daemon.kill()
    chain.run(*blocks)
    wait_for_new_table(first)

    for port in ports[::200]:
        fill(chain, 1, VIP[4], port)
    fill(chain, 2, VIP[4], ports[-1])
    assert all(map(ask, held))
    assert "limit_missing" not in chain.problems()

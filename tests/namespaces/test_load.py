"""Short versions of bench/load.py with the nftables dataplane. tests/kernel has those with a small table."""

import contextlib
import socket
import time

import pytest
from lab.load import Counts, LoadSite, Mix, configuration, fill_table
from lab.port_cases import *  # noqa: F403

from keepalive_py.lab.waiting import eventually
from keepalive_py.sessions.kernel import sample
from keepalive_py.sessions.port_usage import parse_conntrack_failures

FIXED = "conntrack_memory 0"  # the limit belongs to the host
UDP = socket.IPPROTO_UDP


@pytest.fixture
def dataplane():
    return "nftables"


@pytest.fixture
def site(tmp_path):
    with contextlib.closing(LoadSite(tmp_path)) as made:
        yield made


def dropped(site):
    return parse_conntrack_failures(site.node.proc_net("stat/nf_conntrack"))["insert_failed"]


def test_ports_that_older_connections_have_are_passed_over(site):
    site.run(configuration(FIXED, addresses=1))
    fill_table(site.node, 40_000, addresses=1)
    eventually(
        lambda: (site.answers(), dropped(site))[1], within=60, every=0, what="the control's first drop"
    )

    site.daemon.kill()
    site.node.output(["nft", "delete table inet keepalive_py_ports"])
    site.daemon.start_and_wait()
    before, total = dropped(site), Counts.total(site.load(2, 200, Mix()))
    assert total.good + total.slow > 100
    assert (total.failed, dropped(site)) == (0, before)


def test_an_estimate_leaves_out_the_entries_that_have_expired(site):
    site.node.output(
        ["nft", "table ip own { chain a { type filter hook input priority 0; ct state new; }; }"]
    )
    fill_table(site.node, 10_000)
    fill_table(site.node, 40_000, timeout=2, skipped=20_000)
    time.sleep(2.1)
    fill_table(site.node, 3000, timeout=5, skipped=10_000)
    found, scale = site.node.call(sample, 2000)
    assert 7000 < scale * sum(each.timeout > 5 for each in found) < 13_000


def test_the_idlest_flows_make_room_for_ports(site):
    site.run(configuration(FIXED, addresses=1))
    fill_table(site.node, 80_000, addresses=1, timeout=280, protocol=UDP)
    fill_table(site.node, 26_000, addresses=1, timeout=200, protocol=UDP, skipped=80_000)
    eventually(
        lambda: "idle sessions were ended" in str(site.problems().get("local_address_full")),
        within=90, what=site.daemon.tail,
    )  # fmt: skip
    assert site.problems()["local_address_full"]["severity"] == "warning"
    flows = [
        line.split() for line in site.node.output(["conntrack", "-L", "-p", "udp"], limit=120).splitlines()
    ]
    younger = [
        each for each in flows if each[3].startswith("src=10.96.0.") and int(each[3].rpartition(".")[2]) < 80
    ]
    assert len(younger) == 80_000
    assert len(flows) < 0.8 * 2 * 64_512
    assert 'capacity_evicted_sessions_total{resource="local_ports"} 0\n' not in site.daemon._request(
        "GET", "/metrics"
    )
    assert Counts.total(site.load(1, 0, questions=100)).answered > 0

"""Short versions of bench/load.py in a kernel whose table of conntrack may be changed."""

import contextlib
import socket
from pathlib import Path

import pytest
from lab.load import VIP, Counts, LoadSite, Mix, configuration, fill_table

from keepalive_py.lab.waiting import equal, eventually

pytestmark = [
    pytest.mark.release,  # measures how soon something happens
    pytest.mark.real_clock,
]

LIMIT, BUCKETS = (Path(f"/proc/sys/net/netfilter/nf_conntrack_{name}") for name in ("max", "buckets"))
FIXED = "conntrack_memory 0"


@pytest.fixture
def site(tmp_path):
    before = {path: path.read_text() for path in (BUCKETS, LIMIT)}
    with contextlib.closing(LoadSite(tmp_path, "ipvs")) as made:
        LIMIT.write_text("1000")
        yield made
    for path, text in before.items():
        path.write_text(text)


def ask(connection):
    connection.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
    return connection.recv(999).startswith(b"HTTP")


def test_more_connections_than_the_table_has_entries(site):
    LIMIT.write_text("600")
    BUCKETS.write_text("512")  # so that the kernel meets the entries that have expired
    site.run(configuration(FIXED, "redispatch"))
    total = Counts.total(site.load(25, 30, Mix(), lasting=8))
    assert (total.failed, total.broken) == (0, 0)
    assert total.good + total.slow > 600
    assert site.daemon.status()["capacity"]["evicted_sessions"]["conntrack"] > 0


def test_the_table_grows_with_its_use_and_idle_sessions_stay(site):
    site.run(configuration())
    fill_table(site.node, 900, timeout=400_000)
    equal(LIMIT.read_text, "2000\n", within=30, what=site.daemon.tail)
    buckets = BUCKETS.read_text()
    fill_table(site.node, 900, timeout=400_000, skipped=900)
    equal(LIMIT.read_text, "4000\n", within=30, what=site.daemon.tail)
    assert BUCKETS.read_text() == buckets
    equal(
        lambda: site.daemon.status()["capacity"]["resources"][0]["limit"], 4000, within=30, what="the status"
    )
    assert site.entries() >= 1800


def test_a_full_table_is_one_critical_problem_and_removes_no_server(site):
    site.run(configuration(FIXED, "redispatch").replace("delay_loop 5", "delay_loop 1\nconnect_timeout 1"))
    with site.client.call(socket.create_connection, (VIP, 80), 30) as busy:
        assert ask(busy)
        fill_table(site.node, 1000, timeout=500_000)  # no timeout fits, so none is known to be idle
        LIMIT.write_text("900")
        for _ in site.load(3, 20):
            assert ask(busy)
        problems = site.problems()
        assert "conntrack is full" in str(problems.pop("check_cannot_run", "conntrack is full"))
        assert {kind: each["severity"] for kind, each in problems.items()} == {"conntrack_full": "critical"}
        assert "conntrack_memory" in problems["conntrack_full"]["remedy"]

        site.node.sysctl("net.netfilter.nf_conntrack_tcp_timeout_established", 600_000)
        eventually(site.answers, within=60, what="room")
        assert ask(busy)
    eventually(lambda: "idle_connections_ended" in site.problems(), within=30, what=site.daemon.tail)
    assert site.problems()["idle_connections_ended"]["severity"] == "critical"
    assert [
        line for line in site.daemon.lines() if line.startswith(f"Ended 90 idle connections of TCP {VIP}:80")
    ]
    assert not [line for line in site.daemon.lines() if "Removing" in line or "Ejecting" in line]

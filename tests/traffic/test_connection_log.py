"""`keepalive-ctl sessions --follow` with the nftables dataplane, against what clients and servers saw."""

import itertools
import signal
import socket
import time
from contextlib import closing

import pytest
from lab import firewall
from lab.chain import CLIENT, PORT, SERVERS, VIP, ask, service
from lab.connection_log import check_endings, client_of, end_at_server, following, show

from keepalive_py.cli.commands import session_log
from keepalive_py.cli.ctl import main
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.lab.waiting import eventually
from keepalive_py.net import Protocol
from keepalive_py.sessions.log import reports
from keepalive_py.sessions.log.follower import Follower
from keepalive_py.sessions.replication import rules
from keepalive_py.sessions.replication.messages import Settings

# Lines are found by their client, and the kernel may choose one port for connections to two services.
CLIENT_PORTS = itertools.count(20_000)


def visit(chain, *target):
    """Return the client's end and the name of the server of a connection that has ended."""
    with chain.connect(*target, source=(CLIENT[4], next(CLIENT_PORTS))) as connection:
        return client_of(connection), ask(connection)[0]


@pytest.mark.parametrize(("version", "method"), [(4, "FNAT"), (6, "NAT")])
def test_each_end_gives_one_line(chain, version, method):
    check_endings(chain, version, method)


def test_filters_text_and_connections_without_a_closing_packet(chain):
    chain.node.sysctl("net.netfilter.nf_conntrack_events", 1)
    chain.run(service(4, 80, "name shop"), service(4, 53, protocol="UDP"))
    older = chain.connect()
    ask(older)
    with (
        following(chain, "--json") as everything,
        following(
            chain, "--service", "shop", "--state", "CLIENT_CLOSED", "--limit", "1", name="text"
        ) as text,
    ):
        asking, _ = visit(chain, VIP[4], 53, "UDP")
        chain.node.output(["conntrack", "-D", "-p", "udp"])
        assert everything.wait_for(asking)["ending"] == "deleted"
        client, name = visit(chain)
        assert text.child.wait(60) == 0
        heading, line = text.lines()
        words = line.split()
        assert heading.split()[:3] == ["Start", "Proto", "Client"]
        assert words[1:4] == ["TCP", client, f"{VIP[4]}:80"]
        assert (words[5], *words[-2:]) == (show(SERVERS[name][4], PORT), "client_closed", "shop")

        older_client = client_of(older)
        older.close()
        row = everything.wait_for(older_client)
        assert (row["ending"], row["start"], row["duration"], row["bytes_in"]) == (
            "client_closed",
            *[None] * 3,
        )

        chain.run(service(4, 80, "name shop"), service(4, 81, "name new"))
        assert everything.wait_for(visit(chain, VIP[4], 81)[0])["service_name"] == "new"
        listing = chain.node.output(["nft", "list", "ruleset"])
        assert "log group 4792" in listing
        chain.front.output(["nft", "-c", "-f", "-"], stdin=listing)
    assert not [name for name in firewall.tables(chain.node) if "_log_" in name]


def test_the_summary_puts_the_slow_server_first(chain):
    """The connections of b begin before those of a and end after them, so they are longer at any pace."""
    chain.run(service(weights={"a": 0, "b": 1}))
    began = {}
    opened = {}
    connections = {}
    shortest = {}
    with (
        following(chain, "--json", "--summary", "3600") as summary,
        following(chain, "--json", name="all") as log,
    ):
        for name, other in ("ba", "ab"):
            chain.run(service(weights={name: 1, other: 0}))
            began[name] = time.time()
            connections[name] = [chain.connect() for _ in range(3)]
            assert [ask(connection)[0] for connection in connections[name]] == [name] * 3
            opened[name] = time.time()
        for name in "ab":
            shortest[name] = time.time() - opened[name]
            for connection in connections[name]:
                client = client_of(connection)
                connection.close()
                log.wait_for(client)
        assert summary.stop() == 0
        stopped = time.time()
        (period,) = summary.rows()
    assert [(row["server"], row["connections"]) for row in period["servers"]] == [
        (show(SERVERS[name][4], PORT), 3) for name in "ba"
    ]
    for name, row in zip("ba", period["servers"], strict=True):
        assert shortest[name] <= row["median"] <= row["slowest"] <= stopped - began[name]


def test_the_rules_of_session_replication_hide_no_connection(chain):
    """They switch conntrack's events off for a connection that closes."""
    chain.run(service())
    # The service outlives a killed daemon. A living one would remove the rules that it has not configured.
    chain.daemon.kill()
    services = ((bytes(map(int, VIP[4].split("."))), Protocol.TCP, 80),)
    kernel = NamedTable(rules.NAME, str(chain.node.path))
    try:
        kernel.keep(rules.table(Settings("", (), 0, "", "", "", services, (), (), 0, b"")))
        with following(chain, "--json") as log:
            assert log.wait_for(visit(chain)[0])["ending"] == "client_closed"
    finally:
        kernel.close()


def test_a_client_that_reuses_its_port_while_the_log_is_behind_gets_a_line_each_time(chain):
    chain.run(service(method="NAT", weights={"a": 1}))
    with following(chain, "--json") as log:
        log.child.send_signal(signal.SIGSTOP)
        for _ in range(3):
            with chain.connect(source=(CLIENT[4], 4000)) as connection:
                ask(connection)
                end_at_server(chain, "4000", is_reset=False)
                assert connection.recv(1) == b""
            eventually(lambda: ":0FA0 " not in chain.client.proc_net("tcp"), within=60, what="a free port")
        log.child.send_signal(signal.SIGCONT)
        log.wait_for(visit(chain)[0])
        rows = log.rows()[:-1]
    assert [(row["client"], row["ending"]) for row in rows] == [(f"{CLIENT[4]}:4000", "server_closed")] * 3
    assert len({row["start"] for row in rows}) == 3


def test_a_log_that_is_behind_catches_up_before_it_ends(chain, monkeypatch):
    monkeypatch.setattr(reports, "MAX_DATAGRAMS", 1)
    monkeypatch.setattr(reports, "PACKETS_PER_DATAGRAM", 1)
    chain.run(service())
    with closing(Follower(str(chain.node.path))) as follower:
        for _ in range(5):
            with chain.connect() as connection:
                connection.shutdown(socket.SHUT_WR)
                assert connection.recv(1) == b""
        batches = list(session_log._read_batches(follower, [signal.SIGTERM]))
    assert sum(len(batch.ended) for batch in batches) == 5


def test_what_does_not_fit_into_the_queue_is_counted(chain, monkeypatch):
    monkeypatch.setattr(reports, "QUEUE_BYTES", 1)
    monkeypatch.setattr(reports, "PACKETS_PER_DATAGRAM", 1)
    chain.run(service())
    follower = Follower(str(chain.node.path))
    batches = []

    def close_and_wait():
        with chain.connect() as connection:
            connection.shutdown(1)
            assert connection.recv(1) == b""

    try:
        for _ in range(40):
            close_and_wait()
        batches.append(follower.read())
        close_and_wait()
        batches.append(follower.read())
    finally:
        follower.close()
    missed = sum(batch.missed for batch in batches)
    assert batches[0].has_overflowed
    assert missed > 0
    assert missed + sum(len(batch.ended) for batch in batches) >= 41  # a repeated FIN counts again


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["--top", "client"], "--summary counts them by server"),
        (["--state", "ESTABLISHED"], "how a connection has ended: client_closed, "),
        (["--namespace", "/nonexistent"], "/nonexistent"),
    ],
)
def test_refusals(capsys, words, text):
    assert main(["sessions", "--follow", *words]) == 1
    assert text in capsys.readouterr().err


def test_names_and_the_selection_by_name_follow_a_reload(chain):
    chain.run(service(4, 80, "name shop"), service(4, 81, "name blog"))
    with following(chain, "--json", "--service", "shop") as log:
        log.wait_for(visit(chain)[0])
        chain.run(service(4, 80, "name blog"), service(4, 81, "name shop"), service(4, 82, "name shop"))
        assert log.wait_for(visit(chain, VIP[4], 82)[0])["service_name"] == "shop"
        foreign, _ = visit(chain)
        assert log.wait_for(visit(chain, VIP[4], 81)[0])["service_name"] == "shop"
        assert foreign not in {row["client"] for row in log.rows()}

        chain.run(service(4, 80, "name shop"))  # no address is new

        def has_followed():
            visit(chain)
            return log.rows()[-1]["service"] == show(VIP[4], 80)

        eventually(has_followed, within=30, what="the new name", every=0.2)

"""Local ports and the entries of closed connections, for a module with the fixture `dataplane`."""

import contextlib
import re
import socket

import pytest

from keepalive_py.lab.waiting import equal, eventually
from lab.chain import CLIENT, LOCAL, VIP, Chain, ask, service

__all__ = [
    "chain",
    "test_a_closed_connection_gives_up_its_entry_but_not_a_half_closed_or_privileged_one",
    "test_a_port_rests_while_its_connection_is_open_and_for_a_minute_after_it",
    "test_ports_keep_their_turn_across_reloads_and_a_restart",
    "test_udp_does_not_take_turns",
]
ONE = {"a": 1}


@pytest.fixture
def chain(tmp_path, dataplane):
    with contextlib.closing(Chain(tmp_path, dataplane)) as made:
        yield made


def local_port(connection):
    return int(ask(connection)[2])


def successor(port):
    block, offset = divmod(port, 1024)
    return (block % 63 + 1) * 1024 + (offset + 1) % 1021


def entry_of(chain, port):
    """Return the state and the seconds left of the connection with this local port."""
    found = chain.node.output(["conntrack", "-L", "-p", "tcp", "--reply-port-dst", str(port)]).split()
    return (found[3], int(found[2])) if found else ("", 0)


@pytest.mark.parametrize("version", [4, 6])
def test_ports_keep_their_turn_across_reloads_and_a_restart(chain, version):
    own, ports = service(version, weights=ONE), []
    pool = f"local_address_group more {{\n{LOCAL[version][:-1]}7\n}}\n"
    other = pool + service(version, 81, weights={"b": 1}).replace(f"pool{version}", "more")

    def restart():
        chain.daemon.kill()
        chain.run(own)

    for step in (lambda: chain.run(own), lambda: chain.run(own, other), lambda: chain.run(own), restart):
        step()
        for _ in range(20):
            with chain.connect(VIP[version]) as connection:
                ports.append(local_port(connection))
    assert ports[1:] == list(map(successor, ports[:-1]))


def test_udp_does_not_take_turns(chain):
    chain.run(service(weights=ONE), service(weights=ONE, protocol="UDP"))
    for _ in range(5):
        flow = chain.connect(protocol="UDP")
        assert local_port(flow) == flow.getsockname()[1]


def test_a_closed_connection_gives_up_its_entry_but_not_a_half_closed_or_privileged_one(chain):
    chain.run(service(weights=ONE))
    usual, privileged, half = chain.connect(), chain.connect(source=(CLIENT[4], 900)), chain.connect()
    ports = list(map(local_port, (usual, privileged, half)))
    assert ports[1] == 900
    assert entry_of(chain, ports[0])[1] > 431_000
    for connection in (usual, privileged):
        connection.shutdown(socket.SHUT_WR)
        assert connection.recv(1) == b""
    equal(lambda: entry_of(chain, ports[0])[0] in ("", "TIME_WAIT"), True, within=20, what="the close")
    assert entry_of(chain, ports[0])[1] <= 5
    equal(lambda: entry_of(chain, 900)[0], "TIME_WAIT", within=20, what="the close")
    assert entry_of(chain, 900)[1] > 60

    drop = "type filter hook output priority 0; tcp flags fin drop;"
    chain.server.output(["nft", f"table inet own {{ chain no_fin {{ {drop} }}; }}"])
    half.shutdown(socket.SHUT_WR)
    equal(lambda: entry_of(chain, ports[2])[0] in ("FIN_WAIT", "CLOSE_WAIT"), True, within=20, what="the FIN")
    assert entry_of(chain, ports[2])[1] > 30
    assert chain.node.output(["sysctl", "-n", "net.netfilter.nf_conntrack_tcp_timeout_time_wait"]) == "120\n"


def test_a_port_rests_while_its_connection_is_open_and_for_a_minute_after_it(chain):
    def rest():
        listing = chain.node.output(["nft", "-T", "list", "table", "inet", "keepalive_py_ports"])
        found = re.search(rf"{LOCAL[4]} \. {port} \. .*? expires (\d+)", listing)
        return int(found[1]) if found else 0

    chain.run(service(weights=ONE))
    port = local_port(connection := chain.connect())
    assert rest() > 800
    chain.node.output(["nft", "flush", "ruleset"])
    eventually(
        lambda: "keepalive_py_ports" in chain.node.output(["nft", "list", "tables"]), within=30, what="it"
    )
    eventually(lambda: rest() > 800, within=30, what="the new table knows the connection")
    connection.close()
    eventually(lambda: 30 < rest() <= 60, within=20, what="the end")

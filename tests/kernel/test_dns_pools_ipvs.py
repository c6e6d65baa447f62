"""Pools from DNS with IPVS. Three nodes with `mh` have to choose the same server for each client."""

import contextlib

import pytest
from lab.daemons import QuickKeepalivePy
from lab.dns_cases import *  # noqa: F403
from lab.dns_cases import check_failures_of_dns
from lab.dns_farm import NEW, OLD, DnsFarm, service
from lab.name_servers import DNS_PORT, NAME, ScriptedNameServer

CLIENTS = range(10, 70)


@pytest.fixture
def farm(tmp_path):
    with contextlib.closing(DnsFarm(tmp_path, "ipvs", QuickKeepalivePy)) as built:
        yield built


@pytest.mark.release  # CI has this with nftables
@pytest.mark.real_clock  # its clients must meet the daemon at work
def test_bad_dns_costs_no_connection(farm):
    check_failures_of_dns(farm)


def ask(farm, client):
    connection = farm.connect(source=(client, 0))
    connection.send(b"?\n")
    return connection, connection.recv(100).decode().strip()


def choices(farm, clients):
    chosen = {}
    for client in clients:
        connection, chosen[client] = ask(farm, client)
        connection.close()
    return chosen


def test_three_nodes_with_mh_choose_the_same_server(tmp_path):
    """Each gets the records in its own order, sees the new servers come in its own steps, and only one has a
    connection to a server that leaves."""
    final = OLD[2:6] + NEW[:3]
    histories = ([final], [OLD[:6] + NEW[2:3], final], [OLD[:6] + NEW[1:2], OLD[1:6] + NEW[:2], final])
    results = []
    for number, history in enumerate(histories):
        (tmp_path / str(number)).mkdir()
        with contextlib.closing(DnsFarm(tmp_path / str(number), "ipvs", QuickKeepalivePy)) as farm:
            names = ScriptedNameServer()
            farm.node.run(names.start(DNS_PORT))
            clients = farm.add_clients(4, CLIENTS)
            for address in OLD[:6] + NEW[:3]:
                farm.open_port(address)
            farm.run(service(method="NAT", scheduler="mh"))
            for step, listed in enumerate([OLD[:6], *history]):
                names.zone = [f"{NAME}. 0 A {address}" for address in listed]
                farm.wait_up(listed)
                if number == 0 and step == 0:
                    held = [ask(farm, client) for client in clients]
            results.append(choices(farm, clients))
            if number == 0:
                assert {OLD[0], OLD[1]} <= {server for _, server in held}
                for connection, server in held:
                    connection.send(b"?\n")
                    assert connection.recv(100).decode().strip() == server
            assert set(results[-1].values()) == set(final)
            farm.node.run(names.stop())
    assert results[0] == results[1] == results[2]

"""Pools from DNS under real traffic. The importing module provides the fixture `farm`."""

import contextlib
import json
import os

import pytest

from keepalive_py.lab.waiting import equal, eventually
from lab.chain import PORT, VIP
from lab.dns_farm import NEW, OLD, service
from lab.dns_orders import check_all_orders, server_of
from lab.name_servers import DNS_PORT, NAME, NAME_SERVERS, Dnsmasq, ScriptedNameServer

__all__ = [
    "names",
    "test_a_connection_that_outlasts_the_drain_timeout_is_ended",
    "test_a_rolling_replacement_costs_no_connection",
    "test_changes_of_pools_end_where_a_start_would",
    "test_every_order_of_a_deployment",
    "test_a_server_that_closes_its_port_first_keeps_its_connections_and_loses_its_clients",
]

CAUSES = ("SERVFAIL", "NXDOMAIN", "empty", "truncated", "timeout")


@pytest.fixture
def names(farm, tmp_path):
    with contextlib.closing(Dnsmasq(farm.node, tmp_path)) as server:
        yield server


def start(farm, names, addresses, text):
    for address in addresses:
        farm.open_port(address)
    names.publish(addresses, PORT)
    farm.run(text)
    farm.wait_up(addresses)


@pytest.mark.release(suite="kernel")  # CI has this with nftables
def test_a_rolling_replacement_costs_no_connection(farm, names):
    start(farm, names, OLD, service())
    with farm.load():
        eventually(lambda: set(farm.served_by) == set(OLD), within=30, what="clients at all old servers")
        farm.replace_all(names, 2, farm.wait_up)
        equal(farm.states, dict.fromkeys(NEW, "up"), within=60, what="the end of the drains")
    assert farm.failures == []
    assert farm.completed["long"] >= len(OLD)
    assert set(farm.served_by) & set(NEW)


def test_a_connection_that_outlasts_the_drain_timeout_is_ended(farm, names):
    start(farm, names, OLD[:1], service().replace("delay_loop 1", "delay_loop 1\ndrain_timeout 1"))
    connection = farm.connect()
    connection.send(b"?\n")
    assert connection.recv(100).decode().strip() == OLD[0]
    farm.open_port(NEW[0])
    names.publish(NEW[:1], PORT)
    equal(farm.states, {NEW[0]: "up"}, within=30, what="the end of the drain")
    connection.send(b"?\n")
    with pytest.raises(ConnectionResetError):
        connection.recv(100)


def test_a_server_that_closes_its_port_first_keeps_its_connections_and_loses_its_clients(farm, names):
    text = service(scheduler="mh").replace("delay_loop 1", "delay_loop 0.3\npersistence_timeout 600")
    start(farm, names, OLD[:2], text)
    connection = farm.connect()
    stopping = server_of(connection)
    (other,) = set(OLD[:2]) - {stopping}
    farm.stop_server(stopping)
    farm.wait_up([other])
    assert (server_of(connection), server_of(farm.connect())) == (stopping, other)
    names.publish([other], PORT)
    equal(farm.states, {stopping: "leaving", other: "up"}, within=30, what="its departure")
    assert server_of(connection) == stopping


@pytest.mark.release  # CI has every order in tests/unit/pools
@pytest.mark.parametrize("program", os.environ.get("KEEPALIVE_NAME_SERVERS", "dnsmasq").split())
def test_every_order_of_a_deployment(farm, tmp_path, program):
    with contextlib.closing(NAME_SERVERS[program](farm.node, tmp_path, program)) as server:
        survivors = check_all_orders(farm, server, is_srv=program == "consul", seed=program)
    print(f"{survivors} connections have outlasted the port of their server")
    assert survivors


ALL_FEATURES = """
global_defs {
    redispatch
    check_via_service
    nftables_unowned  # nft 1.0.6 can cut its JSON short at an owned table
}
local_address_group bound {
    10.200.0.7 lo
}
"""


def node_state(farm):
    """Return the rules, sets, addresses and problems of the node, without what packets have put there. The
    tables of the dataplane number their services in the order of their arrival, and are left out."""
    state = set(farm.problems())
    for entry in json.loads(farm.node.output(["nft", "--json", "--stateless", "list", "ruleset"]))[
        "nftables"
    ]:
        ((kind, fields),) = entry.items()
        if fields.get("table") in ("keepalive_py", "keepalive_py_services"):
            continue
        place = (kind, fields.get("table"), fields.get("chain"), fields.get("name"), fields.get("comment"))
        state.add(place)
        if "timeout" not in fields.get("flags", ()):
            state.update((*place, str(element)) for element in fields.get("elem", ()))
    return state | set(farm.node.output(["ip", "-4", "-brief", "address"]).split())


def test_changes_of_pools_end_where_a_start_would(farm, names):
    """The pools begin empty, so all that depends on their servers has to come with the changes."""
    settings = "delay_loop 1\ndrain_timeout 0.2\nmax_connections 100"
    fullnat = service().replace("pool4", "bound")
    nat = service(method="NAT").replace(f"{VIP[4]} 80", f"{VIP[4]} 81")
    text = ALL_FEATURES + (fullnat + nat).replace("delay_loop 1", settings)
    for address in OLD[:3]:
        farm.open_port(address)
    farm.run(text)
    for listed in (OLD[:2], OLD[1:3]):
        names.publish(listed, PORT)
        equal(farm.states, dict.fromkeys(listed, "up"), within=30, what=farm.daemon.tail)
    eventually(lambda: OLD[0] not in str(node_state(farm)), within=30, what="no trace of the former server")
    equal(farm.problems, {}, within=30, what="a clean status")
    after_changes = node_state(farm)
    assert OLD[2] in str(after_changes)
    farm.daemon.stop()
    farm.run(text)  # with the saved servers
    equal(lambda: node_state(farm) ^ after_changes, set(), within=30, what="the same state")


EVERY_FAILURE = len(CAUSES)


def check_failures_of_dns(farm, restarts=EVERY_FAILURE):
    """Each failure meets a running daemon and a reload, and the first `restarts` of them meet a start."""
    names = ScriptedNameServer()
    names.zone = [f"{NAME}. 0 A {address}" for address in OLD]
    farm.node.run(names.start(DNS_PORT))
    for address in OLD:
        farm.open_port(address)
    farm.daemon.options += ("--dont-release-ipvs",)
    farm.run(service())
    farm.wait_up(OLD)

    def wait_named(cause):
        eventually(lambda: f"({cause})" in farm.problems().get("dns_failed", ""), within=30, what=cause)
        farm.wait_up(OLD)

    with farm.load():
        for number, cause in enumerate(CAUSES):
            names.failure = cause
            wait_named(cause)
            farm.run(service(scheduler=("rr", "wrr")[number % 2]))
            wait_named(cause)
            if number < restarts:
                farm.daemon.stop()
                if number == 1:  # the kernel's table alone has to do
                    (farm.daemon.directory / "state/pools.json").unlink()
                farm.daemon.start_and_wait()
                wait_named(cause)
        names.failure = ""
        eventually(lambda: "dns_failed" not in farm.problems(), within=30, what="the end of the problem")
    farm.node.run(names.stop())
    assert farm.failures == []
    assert farm.completed["long"]

"""Clients leave a drained, disabled or dead server of IPVS, and its switches are on only while needed."""

import socket
from pathlib import Path

import pytest
from lab import departures
from lab.chain import CHECK, SERVERS, Chain, ask, service
from lab.daemons import QuickKeepalivePy
from lab.departures import WITHIN, by_server, is_reset
from lab.servers import Server
from lab.topology import VIP, Topology

from keepalive_py.config.keywords.service_flags import SCHEDULERS
from keepalive_py.lab.daemons import KeepalivePy
from keepalive_py.lab.waiting import equal, eventually

CONNECTIONS, TEMPLATES = "expire_nodest_conn", "expire_quiescent_template"


@pytest.fixture
def chain(tmp_path):
    built = Chain(tmp_path, "ipvs", QuickKeepalivePy)
    yield built
    built.close()


def switched_on(chain):
    paths = [Path("/proc/sys/net/ipv4/vs", name) for name in (CONNECTIONS, TEMPLATES)]
    return {path.name for path in paths if chain.node.call(path.read_text) != "0\n"}


def test_a_drain_waits_for_udp_flows_that_are_sending(chain):
    departures.check_wait_for_flows(chain, "NAT")


def test_a_drain_refuses_no_client(chain):
    departures.check_drain_with_schedulers(chain, SCHEDULERS, "NAT")
    chain.use("ipvs", "--dont-release-ipvs")
    chain.daemon.kill()
    chain.daemon.start_and_wait()
    assert switched_on(chain) == {TEMPLATES}
    chain.ctl("undrain", SERVERS["c"][4])
    assert switched_on(chain) == set()


@pytest.mark.parametrize(("version", "method"), [(6, "NAT"), (4, "FNAT")])
def test_drain_and_disable(chain, version, method):
    departures.check_drain_and_disable(chain, version, method)
    equal(lambda: switched_on(chain), set(), within=WITHIN, what="the switches")


def test_the_clients_of_a_failed_server_move(chain):
    chain.node.sysctl(f"net.ipv4.vs.{TEMPLATES}", 1)
    departures.check_move_flows(chain, "FNAT")
    chain.daemon.stop()
    assert switched_on(chain) == {TEMPLATES}  # the operator's


def test_connections_outlast_a_failure_by_default_but_not_disable(chain):
    chain.run(service(scheduler="rr", method="NAT", each=CHECK))
    tcp = by_server(chain, 4, 80, "TCP")
    chain.stop_server("a")
    departures.wait_until_out(chain, "a", 1)
    chain.start_server("a")
    departures.wait_until_out(chain, "a", 0)
    assert ask(tcp["a"])[0] == "a"

    chain.stop_server("a")
    departures.wait_until_out(chain, "a", 1)
    chain.ctl("disable", SERVERS["a"][4])
    equal(lambda: switched_on(chain), set(), within=WITHIN, what="the switches")
    assert is_reset(tcp["a"])


def test_direct_routing(tmp_path):
    topology = Topology(method="DR")
    daemon = KeepalivePy(topology.node, tmp_path)
    first, second = map(topology.address, (1, 2))
    blocks = f"real_server {first} 7 {{\n}}\nreal_server {second} 7 {{\n}}\n"
    head = f"virtual_server {VIP[4]} 7 {{\nlb_algo sh\nlb_kind DR\nprotocol TCP\n"
    daemon.config.write_text(f"{head}{blocks}}}\n")
    program = str(Path(daemon.program).with_name("keepalive-ctl"))

    def ctl(*words):
        return topology.node.output([program, *words, "--control", str(daemon.control)])

    def connect():
        return topology.client.call(socket.create_connection, (VIP[4], 7), 20)

    try:
        servers = [Server(host, "0.0.0.0", 7) for host in topology.hosts]
        for server in servers:
            server.be("serve")
        daemon.start_and_wait()
        ctl("drain", second)
        with connect() as connection:
            ctl("undrain", second)
            ctl("drain", first)
            with connect() as other:
                assert ask(connection) == ask(other) == ["?"]
                ctl("disable", first)
                eventually(lambda: is_reset(connection), within=WITHIN, what="a reset")
                assert ask(other) == ["?"]
    finally:
        daemon.stop()
        topology.close()

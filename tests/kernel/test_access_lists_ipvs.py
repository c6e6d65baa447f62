"""Access lists with IPVS."""

import socket
import struct

import pytest
from lab import firewall
from lab.access_cases import *  # noqa: F403
from lab.access_cases import ALLOW, NUMBERS, attempt, checks_every_packet, expect, group, settle
from lab.chain import VIP, Chain, service
from lab.daemons import QuickKeepalivePy

from keepalive_py.kernel.codecs.nft_expressions import ACK
from keepalive_py.lab.waiting import eventually


@pytest.fixture
def chain(tmp_path):
    built = Chain(tmp_path, "ipvs", QuickKeepalivePy)
    yield built
    built.close()


def scheduled(chain):
    rows = chain.node.output(["ipvsadm", "-Lnc"]).splitlines()[2:]
    return {row.split()[3].partition(":")[0] for row in rows}


@pytest.mark.parametrize("method", ["DR", "TUN"])
def test_denied_clients_are_not_scheduled(chain, method):
    clients = chain.add_clients(4, NUMBERS)
    chain.run(group("allow", clients[-1]), service(4, 80, ALLOW, method=method, to_port=80))
    settle(chain)
    for client in clients:
        attempt(chain, client, VIP[4], 80)
    assert eventually(lambda: scheduled(chain), within=20, what="a connection") == {clients[-1]}


def test_sloppy_tcp_takes_over_no_connection_of_a_denied_client(chain):
    clients = chain.add_clients(4, [16, 17])
    chain.run(group("allow", clients[-1]), service(4, 80, ALLOW, method="DR", to_port=80))
    settle(chain)
    chain.node.sysctl("net.ipv4.vs.sloppy_tcp", 1)
    eventually(lambda: checks_every_packet(chain), within=20, what="the rules for every packet")
    for client in clients:
        with chain.client.call(socket.socket, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP) as raw:
            raw.bind((client, 0))
            raw.sendto(struct.pack(">HHIIBBHI", 5000, 80, 1, 1, 5 << 4, ACK, 1000, 0), (VIP[4], 0))
    assert eventually(lambda: scheduled(chain), within=20, what="a connection") == {clients[-1]}


@pytest.mark.release  # CI has this with nftables
def test_a_service_that_nobody_removes_stays_closed(chain):
    """Without a state directory the next start takes it for another program's."""
    chain.add_clients(4, NUMBERS)
    chain.daemon.options = ("-G", "--dont-release-ipvs")
    chain.run(group("allow", "10.1.0.16"), service(4, 80, ALLOW, method="NAT"))
    chain.daemon.stop()
    chain.run(service(4, 81, method="NAT"))
    expect(chain, (), VIP[4])
    assert f"{VIP[4]}:80" in chain.problems()["access_list_left"]
    chain.node.output(["ipvsadm", "-D", "-t", f"{VIP[4]}:80"])
    chain.run(service(4, 81, method="NAT"))
    assert firewall.tables(chain.node) == set()  # as with keepalived

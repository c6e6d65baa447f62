"""Where keepalived loses traffic: after a split that ends silently, and at a change to unicast."""

import socket
import time
from contextlib import closing
from ipaddress import ip_address

import pytest
from lab.daemons import PreloadedKeepalivePy
from lab.vrrp_pair import Pair
from lab.vrrp_scenarios import instance

from keepalive_py.lab.waiting import eventually
from keepalive_py.wire.gratuitous import encode_gratuitous

QUICK = "version 3\nadvert_int 0.3\ngarp_master_delay 0\n"
STRANGER = bytes.fromhex("020000000099")


@pytest.fixture
def pair(tmp_path):
    with closing(Pair(tmp_path, PreloadedKeepalivePy, PreloadedKeepalivePy)) as made:
        yield made


@pytest.mark.parametrize("address", ["10.0.0.100/24", "fd00::100/64"])
def test_a_master_takes_back_an_address_that_another_host_has_claimed(pair, address):
    a, client, plain = pair.a, pair.b.space, address.partition("/")[0]
    a.configure(instance(QUICK, address)(150))
    a.daemon.start_and_wait()
    a.wait_for_address(f"{address} eth0")
    a.record()
    client.ip(f"neighbour replace {plain} lladdr {STRANGER.hex(':')} dev eth0 nud stale")
    with client.call(socket.socket, socket.AF_PACKET, socket.SOCK_RAW) as wire:
        client.call(wire.sendto, encode_gratuitous(ip_address(plain), STRANGER), ("eth0", 0))

    def is_back():
        return STRANGER.hex(":") not in client.output(["ip", "neighbour", "show", plain])

    eventually(is_back, within=30, what=a.daemon.tail)
    line = f"(V) 02:00:00:00:00:99 has claimed {plain}: repeating the gratuitous ARP"
    eventually(lambda: line in a.daemon.lines(), within=30, what=a.daemon.tail)


@pytest.mark.parametrize(
    "before", ["", "unicast_src_ip SELF\nunicast_peer {\n}"], ids=["multicast", "no peer"]
)
def test_a_reload_to_unicast_keeps_the_master(pair, before):
    nodes = ((pair.a, 150), (pair.b, 100))
    for node, priority in nodes:
        node.configure(instance(before)(priority))
        node.daemon.start_and_wait()
    pair.wait("MASTER", "BACKUP")
    for node, priority in nodes:
        node.record()
        node.configure(instance("unicast_src_ip SELF\nunicast_peer {\nPEER\n}")(priority))
    for node, _ in nodes:
        node.daemon.reload()
    for node, _ in nodes:
        eventually(lambda node=node: "Reload complete" in node.daemon.lines(), within=60, what=pair.describe)
    time.sleep(4.5)  # a backup that hears nothing takes over

    a, b = pair.a.record(), pair.b.record()
    assert (a.fifo, b.fifo) == ((), ())
    assert "10.0.0.100/24 eth0" in a.addresses

"""Beside session replication, a server's connections are those of conntrack, which IPVS may not know."""

import contextlib
import socket
from ipaddress import ip_address

from keepalive_py.dataplane.fullnat.snat import FullnatSnatDataplane
from keepalive_py.kernel.codecs import conntrack_changes as changes
from keepalive_py.kernel.netlink import NETLINK_NETFILTER, NetlinkSocket
from keepalive_py.kernel_resources import REPLICATION_TABLE
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.waiting import eventually
from keepalive_py.sessions.replication.entry_rules import ESTABLISHED
from keepalive_py.sessions.replication.table import ConnectionTable

CLIENT, VIP, LOCAL, SERVER = "10.1.0.2", "192.0.2.10", "10.200.2.1", "10.3.0.2"


async def active_connections():
    dataplane = FullnatSnatDataplane()
    await dataplane.open()
    try:
        (service,) = (await dataplane.counters()).values()
        return [each.active_connections for each in service.destinations.values()]
    finally:
        await dataplane.close()


def test_a_connection_that_has_moved_here_counts():
    client, vip, local, server = (ip_address(each).packed for each in (CLIENT, VIP, LOCAL, SERVER))
    record = changes.RECORDS[4].pack(6, client, 2000, vip, 80, local, 2000, server, 80, ESTABLISHED)
    with contextlib.closing(Namespace("node")) as node:
        node.output(["ipvsadm", "-R"], stdin=f"-A -t {VIP}:80 -s rr\n-a -t {VIP}:80 -r {SERVER}:80 -m\n")
        with node.call(NetlinkSocket, NETLINK_NETFILTER) as conntrack:
            conntrack.send(changes.create(record, 4, 10_000, 1))
        assert node.run(active_connections()) == [0]
        node.output(["nft", f"add table inet {REPLICATION_TABLE}"])
        assert node.run(active_connections()) == [1]


def test_ipvs_drops_the_copy_of_a_later_connection_with_its_own_entry_and_that_is_reported():
    client, vip, local, server = (ip_address(each).packed for each in (CLIENT, VIP, LOCAL, SERVER))
    copy = changes.RECORDS[4].pack(6, client, 2000, vip, 80, local, 2000, server, 80, ESTABLISHED)
    with contextlib.closing(Namespace("node")) as node, contextlib.closing(Namespace("client")) as outside:
        link(node, "eth0", outside, "eth0")
        node.ip(f"addr add {VIP}/32 dev eth0", "addr add 10.3.0.1/8 dev eth0")
        outside.ip(f"addr add {CLIENT}/8 dev eth0", "route add default via 10.3.0.1")
        node.output(["ipvsadm", "-R"], stdin=f"-A -t {VIP}:80 -s rr\n-a -t {VIP}:80 -r {SERVER}:80 -m\n")
        node.output(["nft", "add table ip t; add chain ip t c { type nat hook prerouting priority 0; }"])
        node.output(["nft", "add rule ip t c tcp dport 9 redirect"])
        node.sysctl("net.ipv4.vs.conntrack", 1)
        node.sysctl("net.ipv4.vs.expire_nodest_conn", 1)
        with outside.call(socket.socket) as earlier:
            earlier.bind((CLIENT, 2000))
            earlier.setblocking(False)
            earlier.connect_ex((VIP, 80))
            eventually(lambda: ":2000" in node.output(["ipvsadm", "-Lnc"]), within=60, what="the entry")
        with contextlib.closing(node.call(ConnectionTable)) as table:
            table.delete(4, *changes.extract_client_tuples([copy]))
            assert table.create(4, copy) == ([], [])
            node.output(["ipvsadm", "-C"])
            lost = eventually(lambda: node.run(table.read_events({vip}))[0].lost, within=60, what="the loss")
            assert lost == changes.extract_server_tuples([copy])

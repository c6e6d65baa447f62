"""Beside session replication, a server's connections are those of conntrack, which IPVS may not know."""

import contextlib
from ipaddress import ip_address

from keepalive_py.config.blocks.session_replication import TABLE
from keepalive_py.dataplane.fullnat.snat import FullnatSnatDataplane
from keepalive_py.kernel.codecs import conntrack_changes as changes
from keepalive_py.kernel.netlink import NETLINK_NETFILTER, NetlinkSocket
from keepalive_py.lab.namespace import Namespace
from keepalive_py.sessions.replication.holdings import ESTABLISHED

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
        node.output(["nft", f"add table inet {TABLE}"])
        assert node.run(active_connections()) == [1]

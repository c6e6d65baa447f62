"""`max_connections` and `max_connection_rate` with IPVS."""

import socket

import pytest
from lab.access_cases import attempt
from lab.chain import CLIENT, SERVERS, VIP, Chain, service
from lab.daemons import QuickKeepalivePy
from lab.limit_cases import *  # noqa: F403
from lab.limit_cases import PATIENCE, dropped, fill
from lab.proxied_limit_cases import *  # noqa: F403

from keepalive_py.kernel import conntrack
from keepalive_py.lab.waiting import eventually


@pytest.fixture
def chain(tmp_path):
    built = Chain(tmp_path, "ipvs", QuickKeepalivePy)
    yield built
    built.close()


@pytest.mark.parametrize("protocol", ["TCP", "UDP"])
def test_direct_routing_is_limited_without_conntrack(chain, protocol):
    chain.run(service(4, 80, "name direct", "max_connections 3", method="DR", protocol=protocol, to_port=80))
    clients = [attempt(chain, CLIENT[4], VIP[4], 80, protocol) for _ in range(8)]

    eventually(
        lambda: dropped(chain, "direct", "max_connections") >= len(clients) - 3,
        within=PATIENCE,
        what="the drops",
    )
    assert len(chain.node.output(["ipvsadm", "-Lnc"]).splitlines()[2:]) == 3
    assert chain.node.call(conntrack.read_number, "count") == 0


@pytest.mark.release  # CI has this with nftables
def test_a_backup_gives_no_places_to_the_connections_of_its_master(chain):
    """The router in front plays the master, and is its own real server."""
    master = chain.front
    syncing = "global_defs {\nlvs_sync_daemon up id 5\n}\n"
    chain.run(syncing, service(4, 80, method="NAT"))
    master.add_addresses("lo", VIP[4])
    master.output(["ipvsadm", "-A", "-t", f"{VIP[4]}:80", "-s", "rr"])
    master.output(["ipvsadm", "-a", "-t", f"{VIP[4]}:80", "-r", "10.2.0.1", "-g"])
    master.output(["ipvsadm", "--start-daemon", "master", "--mcast-interface", "down", "--syncid", "5"])
    with master.call(socket.create_server, (VIP[4], 80)):
        clients = [chain.connect() for _ in range(3)]

        def are_copied():
            for client in clients:
                client.send(b"?")
            return chain.node.output(["ipvsadm", "-Lnc"]).count("ESTABLISHED") == len(clients)

        eventually(are_copied, within=PATIENCE, what="the copies", every=0.1)
        chain.run(syncing, service(4, 80, "max_connections 3", method="NAT"))
        for client in clients:
            client.close()
    master.output(["ipvsadm", "--stop-daemon", "master"])
    master.output(["ipvsadm", "-C"])
    master.ip(f"address del {VIP[4]}/32 dev lo")

    fill(chain, 3)


def test_the_status_names_servers_at_their_uthreshold(chain):
    chain.run(service(4, 80, method="NAT", each="uthreshold 2"))
    for _ in range(6):
        chain.connect().close()

    eventually(
        lambda: "all servers are at their `uthreshold`" in chain.problems().get("limit_reached", ""),
        within=PATIENCE,
        what=chain.daemon.tail,
    )
    (problem,) = (each for each in chain.daemon.status()["problems"] if each["kind"] == "limit_reached")
    assert all(addresses[4] in problem["evidence"] for addresses in SERVERS.values())
    chain.run(service(4, 80, method="NAT", each="uthreshold 20"))
    eventually(lambda: "limit_reached" not in chain.problems(), within=PATIENCE, what="its end")

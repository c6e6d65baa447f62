"""FULLNAT with TOA carries ordinary traffic: both dataplanes and families, through a router on each side.

The cases of nftables need the test kernel too, because the reader of TOA is attached to the root cgroup.
"""

import contextlib
import socket
import subprocess
import time

import pytest
from lab.chain import CLIENT, LOCAL, SERVERS, VIP, VIP2, Chain, service
from lab.transfers import open_halfway, own_end, reset, serve, transfer

from keepalive_py.client_address.ebpf.reader import unload_program
from keepalive_py.lab.waiting import equal, eventually

versions = pytest.mark.parametrize("version", [4, 6])
SERVER = SERVERS["a"]
TRANSFER, NGINX, MANUAL, DATAGRAMS, PROXIED, PROXIED_NGINX, PROXIED_MANUAL = 80, 81, 82, 53, 90, 91, 92
TOA = "toa {\n insert {\n }\n}\n"
READER = "toa {\n module toa {\n source program\n trust 10.200.0.0/24\n trust fd00::10.200.0.0/120\n }\n}\n"
NGINX_CONF = """daemon off; master_process off; pid {0}/nginx.pid; events {{ }}
http {{ log_format client "$remote_addr $remote_port"; access_log {0}/access.log client;
  server {{ listen 81 deferred; listen [::]:81 deferred; return 200 "$remote_addr $remote_port"; }} }}
"""


def services():
    def one(vip, version, port, to_port=None, *lines, **more):
        head = f"{vip[version]} {port}"
        return service(version, port, *lines, head=head, weights={"a": 1}, to_port=to_port or port, **more)

    for version in (4, 6):
        for vip in (VIP, VIP2):
            yield from (one(vip, version, port) for port in (TRANSFER, MANUAL))
            yield one(vip, version, DATAGRAMS, protocol="UDP")
        yield one(VIP, version, NGINX)
        yield one(VIP, version, PROXIED, TRANSFER, "syn_proxy")
        yield one(VIP, version, PROXIED_MANUAL, MANUAL, "syn_proxy")
        yield one(VIP, version, PROXIED_NGINX, NGINX, "syn_proxy")


@pytest.fixture(scope="module", params=["ipvs", "nftables"])
def chain(request, tmp_path_factory):
    home = tmp_path_factory.mktemp("chain")
    with contextlib.ExitStack() as stack:
        built = stack.enter_context(contextlib.closing(Chain(home, request.param)))
        built.dataplane, built.home = request.param, home
        for host, name in (
            (built.client, "down"),
            (built.node, "up"),
            (built.node, "down"),
            (built.server, "up"),
        ):
            host.output(
                ["ethtool", "-K", name, *["tx", "off", "rx", "off", "tso", "off", "gso", "off"]]
            )  # as on a wire
        (home / "toa.conf").write_text(READER)
        built.ctl("toa", "load", "-f", str(home / "toa.conf"), "--state-directory", str(home / "toa"))
        stack.callback(unload_program)
        (home / "nginx.conf").write_text(NGINX_CONF.format(home))
        command = ["nginx", "-e", home / "nginx.log", "-c", home / "nginx.conf"]
        nginx = stack.enter_context(built.server.call(subprocess.Popen, command))
        stack.callback(nginx.terminate)
        stack.callback(built.server.call, serve(built, list(SERVER.values()), TRANSFER).close)
        built.listeners, built.datagrams = {}, {}
        for version in (4, 6):
            built.listeners[version] = built.open(built.server, version)
            built.listeners[version].bind((SERVER[version], MANUAL))
            built.listeners[version].listen(1000)
            built.datagrams[version] = built.open(built.server, version, "UDP")
            built.datagrams[version].bind((SERVER[version], DATAGRAMS))
        built.run(TOA, *services())
        yield built


@contextlib.contextmanager
def settings(chain, text):
    chain.run(f"global_defs {{\n{text}\n}}\n", TOA, *services())
    yield
    chain.run("global_defs {\n lvs_timeouts tcp 900 tcpfin 120 udp 300\n}\n", TOA, *services())


def sends_and_is_known(chain, version, up=0, down=0, *, port=TRANSFER, host=None, greet=False):
    with chain.connect(VIP[version], port, host=host) as connection:
        if greet:
            transfer(connection)
        assert transfer(connection, up, down) == own_end(connection)


def ask_nginx(connection):
    connection.sendall(b"GET / HTTP/1.0\r\nCookie: " + b"x" * 3000 + b"\r\n\r\n")
    with connection.makefile() as reply:
        return reply.read().split("\n")[-1]


def pair(chain, address, port=0):
    """Return the client's end of a connection and the server's."""
    version = 6 if ":" in address else 4
    client = chain.connect(address, MANUAL, source=(CLIENT[version], port) if port else None)
    server, peer = chain.listeners[version].accept()
    assert peer[:2] == client.getsockname()[:2]
    server.settimeout(client.gettimeout())
    return client, server


def exchange_datagram(chain, version, client, up=1, down=1):
    """Return the source that the server sees."""
    client.send(bytes(up))
    data, source = chain.datagrams[version].recvfrom(65536)
    chain.datagrams[version].sendto(bytes(down), source)
    assert (len(data), len(client.recv(65536))) == (up, down)
    return source


@versions
def test_large_transfers(chain, version):
    sends_and_is_known(chain, version, 20_000_000, 20_000_000)


@versions
def test_first_data_of_each_size_near_the_limits(chain, version):
    for size in (*range(1170, 1232), *range(1372, 1462)):
        sends_and_is_known(chain, version, size)


@versions
def test_nginx_sees_the_client(chain, version):
    with chain.connect(VIP[version], NGINX) as connection:
        assert ask_nginx(connection) == own_end(connection)


@versions
def test_a_client_on_the_real_server(chain, version):
    sends_and_is_known(chain, version, 99_999, 99_999, host=chain.server)


@versions
def test_a_client_on_the_node_is_seen_as_a_local_address(chain, version):
    with chain.connect(VIP[version], TRANSFER, host=chain.node) as connection:
        assert transfer(connection, 99_999, 99_999).split()[0] == LOCAL[version]


@contextlib.contextmanager
def smaller_mtu(chain, version, place, mtu):
    def forget_paths():
        for host in chain.hosts:
            host.sysctl("net.ipv4.route.flush", 1)
        for host in (chain.client, chain.node, chain.server):
            host.output(["ip", "-6", "route", "flush", "cache"])

    def change(is_small):
        if place in ("front", "back"):
            host, target, link = {"front": (chain.front, CLIENT, "up"), "back": (chain.back, SERVER, "down")}[
                place
            ]
            host.ip(f"route {'add' if is_small else 'del'} {target[version]} dev {link} mtu lock {mtu}")
        else:
            left, right = (chain.front, chain.node) if place == "node to client" else (chain.node, chain.back)
            for host, link in ((left, "down"), (right, "up")):
                host.request("link", "set", index=host.index(link), mtu=mtu if is_small else 1500)
        forget_paths()

    change(True)
    try:
        yield forget_paths
    finally:
        change(False)


@versions
@pytest.mark.parametrize("place", ["front", "node to client", "node to server", "back"])
def test_a_smaller_mtu(chain, version, place):
    with smaller_mtu(chain, version, place, 1400) as forget_paths:
        sends_and_is_known(chain, version, down=99_999)
        sends_and_is_known(chain, version, 99_999, greet=True)
        sends_and_is_known(chain, version, 2000)
        forget_paths()
        with chain.connect(VIP[version], DATAGRAMS, "UDP") as client:
            for each in (client, chain.datagrams[version]):
                each.settimeout(0.5)
            for _ in range(3):  # each side loses one datagram, by which it learns the MTU
                with contextlib.suppress(OSError):
                    exchange_datagram(chain, version, client, 4000, 4000)
                    break
            for each in (client, chain.datagrams[version]):
                each.settimeout(20)
            exchange_datagram(chain, version, client, 4000, 4000)


def test_a_first_request_passes_a_path_with_less_than_the_configured_mtu(chain):
    with smaller_mtu(chain, 4, "back", 1000):
        for size in (2000, 2000, 936):
            sends_and_is_known(chain, 4, size)


@versions
@pytest.mark.parametrize(("up", "down"), [(50, 50), (5000, 50), (50, 5000), (60_000, 60_000)])
def test_datagrams(chain, version, up, down):
    exchange_datagram(chain, version, chain.connect(VIP[version], DATAGRAMS, "UDP"), up, down)


def repeated_syns(chain):
    names, values = (
        line.split() for line in chain.client.output(["head", "-2", "/proc/net/netstat"]).splitlines()
    )
    return values[names.index("TCPSynRetrans")]


@versions
@pytest.mark.parametrize("by_reset", [True, False])
def test_a_port_is_used_again_without_delay(chain, version, by_reset):
    before = repeated_syns(chain)
    for _ in range(10):
        client, server = pair(chain, VIP[version], 20_000 + by_reset)
        if by_reset:
            reset(client)
        else:
            server.close()
            assert client.recv(1) == b""
        client.close()
        server.close()
        time.sleep(0.05)
    assert repeated_syns(chain) == before


@versions
def test_datagrams_from_one_port_to_two_services_of_one_server(chain, version):
    source = (CLIENT[version], 21_000)
    clients = [chain.connect(vip[version], DATAGRAMS, "UDP", source=source) for vip in (VIP, VIP2)]
    for client in (*clients, *clients):
        exchange_datagram(chain, version, client)


def established_in_ipvs(chain):
    """Return client and virtual address of each. The kernel resumes a long listing by position, and so skips
    entries while others expire. A listing counts if the one before it had the same connections."""
    listings = [None]

    def is_steady():
        rows = map(str.split, chain.node.output(["ipvsadm", "-Lnc"]).splitlines()[2:])
        listings.append({(row[0], row[3], row[4]): row[2] for row in rows})
        return listings[-2] is not None and listings[-2].keys() == listings[-1].keys()

    eventually(is_steady, within=60, what="a listing during which nothing expires")
    return [ends[1:] for ends, state in listings[-1].items() if state == "ESTABLISHED"]


@versions
@pytest.mark.parametrize("by_reset", [False, True])
def test_the_end_of_the_older_connection_of_a_port_leaves_the_newer_one_established(chain, version, by_reset):
    port = 22_000 + by_reset

    def established():
        client = f"[{CLIENT[version]}]:{port}" if version == 6 else f"{CLIENT[version]}:{port}"
        if chain.dataplane == "ipvs":
            return [virtual for source, virtual in established_in_ipvs(chain) if source == client]
        lines = chain.ctl("sessions", "--client", client, "--state", "ESTABLISHED").splitlines()
        return [line.split()[2] for line in lines if line.startswith("TCP")]

    (older, older_server), (newer, newer_server) = (pair(chain, vip[version], port) for vip in (VIP, VIP2))
    first, second = (f"[{vip[6]}]:{MANUAL}" if version == 6 else f"{vip[4]}:{MANUAL}" for vip in (VIP, VIP2))
    if by_reset:
        reset(older_server)
        with pytest.raises(ConnectionResetError):
            older.recv(1)
        assert second in established()
    else:
        older_server.close()
        assert older.recv(1) == b""
        older.close()
        equal(established, [second], within=20, what="the connections")
    newer_server.close()
    assert newer.recv(1) == b""
    newer.close()
    eventually(lambda: second not in established(), within=20, what="the end of the newer one")


@versions
def test_a_reset_of_a_shared_server_ends_its_connection_in_ipvs(chain, version):
    client, server = pair(chain, VIP[version], 23_000)
    reset(server)
    with pytest.raises(ConnectionResetError):
        client.recv(1)
    assert not [source for source, _ in established_in_ipvs(chain) if source.endswith(":23000")]


@pytest.mark.release  # too long for CI
def test_ten_thousand_connections_to_two_services_of_one_server(chain):
    """Each port is used for both."""
    for first in range(1024, 6024, 250):
        version = 4 if first % 500 < 250 else 6
        pairs = [pair(chain, vip[version], port) for port in range(first, first + 250) for vip in (VIP, VIP2)]
        for _, server in pairs:
            server.send(b"x")
        for client, server in pairs:
            assert client.recv(1) == b"x"
            reset(client)
            server.close()


def test_each_side_of_an_expired_connection_gets_a_reset(chain):
    with settings(chain, "lvs_timeouts tcp 1"):
        senders = [
            (ends[side], ends) for vip in VIP.values() for side in (0, 1) for ends in [pair(chain, vip)]
        ]
        closing = [pair(chain, vip) for vip in VIP.values()]
        tracked = ["conntrack", "-L", "-p", "tcp", "--dport", str(MANUAL), "--state", "ESTABLISHED"]
        equal(
            lambda: chain.node.output(tracked) + chain.node.output([*tracked, "-f", "ipv6"]),
            "",
            within=30,
            what="expiry",
        )
        for sender, _ in senders:
            sender.send(b"x")
        for _, server in closing:
            server.shutdown(socket.SHUT_WR)
        for end in (*(sender for sender, _ in senders), *(server for _, server in closing)):
            with pytest.raises(ConnectionResetError):
                end.recv(1)
        for ends in (*(ends for _, ends in senders), *closing):
            for end in ends:
                reset(end)


def test_a_quiet_udp_session_outlasts_the_timeouts_of_conntrack(chain):
    for name in ("udp_timeout", "udp_timeout_stream"):
        chain.node.sysctl(f"net.netfilter.nf_conntrack_{name}", 1)
    clients = {version: chain.connect(VIP[version], DATAGRAMS, "UDP") for version in (4, 6)}
    sources = {version: exchange_datagram(chain, version, client) for version, client in clients.items()}
    time.sleep(1.5)
    for version, client in clients.items():
        chain.datagrams[version].sendto(b"later", sources[version])
        assert client.recv(9) == b"later"
        assert exchange_datagram(chain, version, client) == sources[version]


def test_the_rules_can_be_saved_and_loaded_and_return_after_a_flush(chain):
    tables = sorted(chain.node.output(["nft", "list", "tables"]).splitlines())
    saved = chain.node.output(["nft", "list", "ruleset"])
    (chain.home / "saved.nft").write_text("flush ruleset\n" + saved)
    chain.node.output(["nft", "--check", "-f", str(chain.home / "saved.nft")])
    chain.node.output(["nft", "flush", "ruleset"])
    equal(
        lambda: sorted(chain.node.output(["nft", "list", "tables"]).splitlines()),
        tables,
        within=30,
        what="tables",
    )
    assert not [kind for kind in chain.problems() if "rules" in kind]


def proxy_counters(chain):
    return chain.daemon.status()["syn_proxy"]["counters"]


def test_below_the_rate_no_cookie_is_sent(chain):
    before = chain.node.output(["cat", "/proc/net/stat/synproxy"])
    for version in (4, 6):
        sends_and_is_known(chain, version, port=PROXIED)
    assert chain.node.output(["cat", "/proc/net/stat/synproxy"]) == before


def test_connections_by_cookie_carry_data_and_the_client_address(chain):
    with settings(chain, "syn_proxy_rate 0"):
        kept = []
        for version in (4, 6):
            sends_and_is_known(chain, version)  # the node knows its neighbour now
            sends_and_is_known(chain, version, 3_000_000, 3_000_000, port=PROXIED)
            with chain.connect(VIP[version], PROXIED_MANUAL) as client:
                server = chain.listeners[version].accept()[0]
                server.send(b"x")
                assert client.recv(1) == b"x"
                reset(server)
                with pytest.raises(ConnectionResetError):
                    client.recv(1)
            kept.append(chain.connect(VIP[version], PROXIED))
            assert transfer(kept[-1]) == own_end(kept[-1])
        equal(lambda: proxy_counters(chain)["cookie_valid"], 6, within=30, what="the counter")
        assert 'keepalive_syn_proxy_events_total{event="cookie_valid"} 6' in chain.daemon._request(
            "GET", "/metrics"
        )
        chain.run(TOA, *(each.replace("syn_proxy", "") for each in services()))
        for connection in kept:
            transfer(connection, 99_999, 99_999)


def test_a_firewall_decides_about_clients_with_cookies_too(chain):
    rules = f"""table inet firewall {{ chain input {{ type filter hook input priority 0; policy drop;
        ct state established,related accept; meta l4proto ipv6-icmp accept; ct state invalid drop;
        ct state new tcp flags != syn drop; ct state new ip saddr {CLIENT[4]} accept; }}; }}"""
    (stranger,) = chain.add_clients(4, [99])
    with settings(chain, "syn_proxy_rate 0"):
        chain.node.output(["nft", rules])
        sends_and_is_known(chain, 4, 99_999, port=PROXIED)
        with chain.open(chain.client, 4) as refused:
            refused.bind((stranger, 0))
            refused.settimeout(0.5)
            with pytest.raises(TimeoutError):
                refused.connect((VIP[4], PROXIED))
        chain.node.output(["nft", "delete table inet firewall"])


@versions
def test_clients_are_served_during_a_flood_of_half_open_handshakes(chain, version):
    """The one local address has 64,512 ports."""
    log, clients = chain.home / "access.log", []
    sends_and_is_known(chain, version)
    open_halfway(chain, 70_000 if version == 4 else 5000, VIP[version], PROXIED_NGINX)
    for _ in range(40):
        open_halfway(chain, 100, VIP[version], PROXIED_NGINX)
        with chain.connect(VIP[version], PROXIED_NGINX) as connection:
            clients.append(own_end(connection))
            assert ask_nginx(connection) == clients[-1]
    equal(lambda: log.read_text().splitlines()[-40:], clients, within=20, what="the log of nginx")
    eventually(
        lambda: chain.daemon.status()["syn_proxy"]["services_above_rate"], within=30, what="the status"
    )

"""The same traffic for both dataplanes, beside an operator's rules. tests/traffic runs these cases with
nftables, tests/kernel with IPVS. The outcome is equal, or the status names the difference."""

import socket
import struct
import threading
import time
from ipaddress import ip_network

import pytest

from keepalive_py.kernel.codecs import nft_expressions as rule
from keepalive_py.kernel.codecs import nftables as nft
from keepalive_py.kernel_resources import (
    FORWARD,
    FULLNAT_TABLE,
    INPUT,
    POSTROUTING,
    PREROUTING,
    SERVICES_TABLE,
    Hook,
)
from keepalive_py.lab.waiting import equal, eventually
from keepalive_py.net import Family, Protocol
from keepalive_py.wire.icmp import checksum
from lab import firewall
from lab.chain import CLIENT, LOCAL, PORT, SERVERS, VIP, VIP2, ask, service

PERSISTENT = "persistence_timeout 300"
TCP4 = rule.only(Family.INET, Protocol.TCP)


def is_ipvs(chain):
    return "ipvs" in chain.daemon.options


def to_port(port):
    return TCP4 + rule.load(rule.DESTINATION_PORT) + rule.compare(port.to_bytes(2))


def answer_to(flow, datagram=b"?"):
    try:
        flow.send(datagram)
        return flow.recv(200)
    except OSError:
        return None


def send_stray(chain, host, asked):
    """Send a segment of `host` that is far beyond the window. `asked` makes it receive one."""
    with host.call(socket.socket, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP) as raw:
        raw.settimeout(20)
        asked()
        while len(packet := raw.recv(999)) <= 20 + (packet[32] >> 4) * 4:  # until one has data
            pass
        peer, own, size = packet[12:16], packet[16:20], len(packet) - 20 - (packet[32] >> 4) * 4
        peer_port, port, theirs, ours = struct.unpack_from("!HHII", packet, 20)
        numbers = (ours + 30_000_000) % 2**32, (theirs + size) % 2**32
        head = struct.pack("!HHIIHH", port, peer_port, *numbers, 0x5018, 500)
        total = checksum(own + peer + b"\0\6\0\26" + head + bytes(4) + b"ab")
        raw.bind((socket.inet_ntoa(own), 0))
        raw.sendto(head + struct.pack("!HH", total, 0) + b"ab", (socket.inet_ntoa(peer), 0))


def test_a_segment_beyond_the_window_ends_no_connection(chain):
    ended = []
    for port, method, beside in ((80, "NAT", ""), (81, "FNAT", ""), (82, "NAT", service(4, 81, to_port=1))):
        chain.run(service(4, port, method=method), beside)
        for host in (chain.client, chain.server):
            connection = chain.connect(port=port)
            send_stray(chain, host, lambda connection=connection: ask(connection))
            time.sleep(0.2)
            try:
                assert ask(connection)
            except ConnectionResetError:
                ended.append((port, host.name))
    assert ended == [], ended


@pytest.mark.real_clock  # its clients must meet the daemon at work
def test_firewall_reloads_cost_no_connection_and_move_no_client(chain):
    clients = chain.add_clients(4, range(16, 23))
    chain.run(service(4, 80, PERSISTENT))
    everything = firewall.tables(chain.node)
    connections = [chain.connect(source=(each, 0)) for each in clients]
    servers = [ask(each)[0] for each in connections]
    failures, stop = [], threading.Event()

    def chat():  # the other clients are idle
        try:
            while not stop.wait(0.002):
                assert ask(connections[0])[0] == servers[0]
        except (OSError, AssertionError, IndexError) as error:
            failures.append(error)

    thread = threading.Thread(target=chat)
    thread.start()
    try:
        for number in range(50):
            firewall.flush_ruleset(chain.node)
            if number % 20 == 0:
                assert ask(chain.connect(source=(clients[2], 0)))[0] == servers[2]
            equal(lambda: firewall.tables(chain.node), everything, within=20, what="the tables")
    finally:
        stop.set()
        thread.join()
    assert failures == []
    assert [ask(chain.connect(source=(each, 0)))[0] for each in reversed(clients)] == servers[::-1]
    assert [ask(each)[0] for each in connections] == servers


def test_every_table_is_back_after_a_firewall_reload(chain):
    router = "vrrp_instance V {\ninterface up\nvirtual_router_id 9\nadvert_int 0.05\nversion 3\nno_accept\n"
    router += "virtual_ipaddress {\n10.2.0.77\n}\n}\n"
    group = f"global_defs {{\nnftables_ipvs\n}}\nvirtual_server_group g {{\n{VIP2[4]} 80\n}}\n"
    chain.run(router, group, service(), service(head="group g", method="NAT"))
    wanted = {"keepalived", FULLNAT_TABLE, "keepalived_ipvs" if is_ipvs(chain) else SERVICES_TABLE}
    equal(lambda: wanted & firewall.tables(chain.node), wanted, within=20, what="the tables")
    everything = firewall.tables(chain.node)
    firewall.flush_ruleset(chain.node)
    equal(
        lambda: firewall.tables(chain.node), everything, within=4, what="the tables"
    )  # before any poll of 5 s
    assert ask(chain.connect(VIP2[4]))


def test_fragments_and_errors_of_icmp_pass(chain):
    """The servers' link takes less than the client's, and their second port is closed."""
    small = [(chain.back, "down"), (chain.server, "up")]
    for host, link in small:
        host.request("link", "set", index=host.index(link), mtu=1300)
    kinds = [(version, 80 + at, method) for version in (4, 6) for at, method in enumerate(("NAT", "FNAT"))]
    chain.run(
        *(service(version, port, method=method) for version, port, method in kinds),
        *(service(version, port, method=method, protocol="UDP") for version, port, method in kinds),
        *(
            service(version, port + 2, method=method, protocol="UDP", to_port=9)
            for version, port, method in kinds
        ),
    )
    for version, port, _ in kinds:
        stream = chain.connect(VIP[version], port)
        stream.sendall(bytes(20_000))
        assert stream.recv(1).decode() in SERVERS
        flow = chain.connect(VIP[version], port, "UDP")
        flow.settimeout(0.5)
        eventually(lambda flow=flow: answer_to(flow, bytes(5000)), within=20, what="an answer to fragments")
        with pytest.raises(ConnectionRefusedError):
            ask(chain.connect(VIP[version], port + 2, "UDP"))


def test_the_rules_of_a_container_runtime_and_masquerading_change_nothing(chain):
    """It drops what is forwarded, but for the operator's exception, and translates its own networks."""
    is_known = rule.lacks_bits(rule.STATE, rule.STATE_NEW | rule.STATE_INVALID) + rule.ACCEPT
    to_servers = rule.goes_to(ip_network("10.4.0.0/24"))
    masquerade = nft.expression(
        "immediate", dreg=rule.REGISTER, data=nft.DATA(value=socket.inet_aton("10.3.0.1"))
    )
    masquerade += rule.translate_source(Family.INET)
    published = to_port(8080) + firewall.translate_to(socket.inet_aton(SERVERS["c"][4]), PORT)
    firewall.add_rules(chain.node, Hook("nat", PREROUTING, -100), published, table="published")
    firewall.add_rules(chain.node, Hook("filter", FORWARD, 0), is_known, to_servers + rule.ACCEPT, rule.DROP)
    firewall.add_rules(
        chain.node,
        Hook("nat", POSTROUTING, 100),
        rule.goes_to(ip_network("172.17.0.0/16")) + masquerade,
        table="nat",
    )
    chain.run(service(4, 80, method="NAT"), service(4, 81))
    assert ask(chain.connect(port=8080))[0] == "c"
    assert [ask(chain.connect(port=port))[1] for port in (80, 81)] == [CLIENT[4], LOCAL[4]]
    firewall.add_rules(chain.node, Hook("nat", POSTROUTING, 110), to_servers + masquerade, table="nat")
    assert [ask(chain.connect(port=port))[1] for port in (80, 81)] == ["10.3.0.1", LOCAL[4]]


def test_persistence_lasts_while_a_client_is_busy_but_not_through_a_drain(chain):
    chain.run(service(4, 80, "persistence_timeout 3", method="NAT"))
    first, end = chain.connect(), time.monotonic() + 4
    while time.monotonic() < end:
        server = ask(first)[0]
        time.sleep(0.1)
    assert ask(chain.connect())[0] == server
    if not is_ipvs(chain):  # there `expire_quiescent_template` decides
        weights = {name: int(name != server) for name in SERVERS}
        chain.run(service(4, 80, "persistence_timeout 3", method="NAT", weights=weights))
        assert ask(first)[0] == server
        assert ask(chain.connect())[0] != server


def test_a_flow_that_is_older_than_its_service_is_served(chain):
    firewall.add_rules(chain.node, Hook("filter", INPUT, 0), rule.has_bits(rule.STATE, rule.STATE_NEW))
    early = chain.connect(port=53, protocol="UDP")
    early.send(b"?")
    early.settimeout(0.2)
    chain.run(service(4, 53, protocol="UDP"))
    eventually(lambda: answer_to(early), within=20, what="an answer")


def test_rules_that_only_ipvs_meets_are_named(chain):
    client, vip = (socket.inet_aton(each[4]) for each in (CLIENT, VIP))
    denying = to_port(80) + rule.load(rule.SOURCE[Family.INET]) + rule.compare(client) + rule.DROP
    translating = to_port(162) + firewall.translate_to(vip, 81)
    firewall.add_rules(chain.node, Hook("filter", INPUT, 0), denying, table="filter")
    firewall.add_rules(chain.node, Hook("nat", PREROUTING, -100), translating, table="ports")
    firewall.add_rules(chain.node, Hook("filter", PREROUTING, 0), to_port(90) + firewall.set_mark(7))
    # The ports of a mark are unknown, so any filter may deny its clients.
    others = service(4, 81), service(4, 0, "bypass_input_filter", head="fwmark 7", method="NAT")
    chain.run(service(method="NAT"), *others)
    kinds = {"filter_bypassed", "translated_to_service", "mark_too_late"}
    if is_ipvs(chain):
        assert ask(chain.connect(port=90))
        assert ask(chain.connect(port=162))
        denied = chain.open(chain.client, 4)
        denied.settimeout(0.5)
        assert denied.connect_ex((VIP[4], 80)) != 0
        return
    equal(lambda: kinds & chain.problems().keys(), kinds, within=60, what="the problems")
    assert (
        f"critical clients that the firewall denies are served TCP {VIP[4]}:80 "
        in chain.problems()["filter_bypassed"]
    )
    firewall.add_rules(chain.node, Hook("filter", PREROUTING, 0))
    firewall.add_rules(
        chain.node, Hook("filter", PREROUTING, -150), to_port(90) + firewall.set_mark(7), table="early"
    )
    lists = f"deny_address_group bad {{\n{CLIENT[4]}\n}}\n"
    chain.run(lists, service(4, 80, "daddr_group_name bad", method="NAT"), *others)
    equal(lambda: kinds & chain.problems().keys(), {"translated_to_service"}, within=60, what="the problems")
    assert ask(chain.connect(port=90))


def test_settings_that_only_ipvs_follows_are_named(chain):
    group = "global_defs {\nnftables_ipvs\n}\n"
    group += f"virtual_server_group g {{\n{VIP[4]} {PORT}\n{VIP2[4]} {PORT}\n}}\n"
    chain.run(
        group,
        service(4, 0, PERSISTENT, head="group g", method="NAT"),
        service(4, 21, method="NAT"),
        service(4, 53, "ops", method="NAT", protocol="UDP"),
    )
    named = chain.problems().get("setting_substituted", "")
    if is_ipvs(chain):
        assert named == ""
        assert ask(chain.connect(VIP[4], PORT))[0] == ask(chain.connect(VIP2[4], PORT))[0]
        flow = chain.open(chain.client, 4, "UDP")  # without a connection in IPVS, answers keep their source
        for _ in SERVERS:
            flow.sendto(b"?", (VIP[4], 53))
        assert {flow.recv(1).decode() for _ in SERVERS} == set(SERVERS)
    else:
        assert "FTP" in named
        assert "ops has no effect" in named
        assert "each address and port of a group" in named

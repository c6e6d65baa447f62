"""The daemon with the nftables dataplane, as its clients see it."""

import contextlib
import json
import signal
import socket

import pytest
from lab.chain import CHECK, CLIENT, LOCAL, POOLS, PORT, SERVERS, VIP, VIP2, ask, both, service

from keepalive_py.kernel.nft_table import NamedTable, has_table
from keepalive_py.kernel_resources import FULLNAT_TABLE, SERVICES_TABLE
from keepalive_py.lab.waiting import equal, eventually

versions = pytest.mark.parametrize("version", [4, 6])


def kernel_table(chain, name=SERVICES_TABLE):
    return contextlib.closing(NamedTable(name, str(chain.node.path)))


def wait_for_servers(chain, count):
    """Wait until the services have so many servers together."""
    with kernel_table(chain) as table:
        equal(
            lambda: len(table.elements("servers4_0")) + len(table.elements("servers6_0")),
            count, within=30, what=chain.daemon.tail,
        )  # fmt: skip


def is_reset(connection):
    try:
        ask(connection)
    except ConnectionResetError:
        return True
    return False


def test_each_family_protocol_and_method_follows_the_weights(chain):
    cases = [
        (version, port, protocol, method)
        for version in (4, 6)
        for protocol in ("TCP", "UDP")
        for port, method in ((80, "FNAT"), (81, "NAT"))
    ]
    for weights in ({"a": 1, "b": 2, "c": 4}, {"a": 15, "c": 2}, {"a": 1, "b": 1, "c": 33}):
        chain.run(*(service(v, port, protocol=p, method=m, weights=weights) for v, port, p, m in cases))
        for version, port, protocol, method in cases:
            assert chain.shares(sum(weights.values()), VIP[version], port, protocol) == weights
            seen = ask(chain.connect(VIP[version], port, protocol))[1]
            assert seen == (LOCAL if method == "FNAT" else CLIENT)[version]
    assert chain.problems() == {}


def test_each_service_has_its_own_turn(chain):
    chain.run(*(service(4, port, scheduler="rr", weights={"a": 9, "b": 1, "c": 1}) for port in (80, 81, 82)))
    answers = [ask(chain.connect(port=port))[0] for _ in range(36) for port in (80, 81, 82)]
    assert "".join(answers) == "aaabbbccc" * 12


@versions
def test_hashes_keep_a_client_on_its_server(chain, version):
    chain.run(
        service(version, 80, scheduler="sh"),
        service(version, 81, scheduler="mh", weights=dict.fromkeys("cba", 1)),
        service(version, 82, "mh-port", scheduler="mh"),
        service(version, 83, scheduler="fo", weights={"a": 1, "b": 3, "c": 2}),
    )
    clients = chain.add_clients(version, range(10, 40))

    def servers(port):
        return [ask(chain.connect(VIP[version], port, source=(each, 0)))[0] for each in clients]

    assert servers(80) == servers(80) == servers(81)
    assert set(servers(80)) == set(chain.shares(60, VIP[version], 82)) == set("abc")
    assert set(servers(83)) == {"b"}


@pytest.mark.parametrize(("version", "granularity"), [(4, "255.255.255.252"), (6, "126")])
def test_persistence_holds_until_the_server_leaves(chain, version, granularity):
    def run(**weights):
        lines = ("persistence_timeout 600", f"persistence_granularity {granularity}")
        chain.run(service(version, 80, *lines, weights=weights))
        return "".join(ask(chain.connect(VIP[version], source=(each, 0)))[0] for each in clients)

    clients = chain.add_clients(version, (8, 9, 12, 13, 16, 17))
    assert run(a=1, b=1, c=1) == "aabbcc"
    assert run(a=99, b=1, c=1) == "aabbcc"
    assert run(a=1, c=1) in ("aaaacc", "aacccc")
    assert run(a=0, c=1) == "cccccc"


def test_persistence_ends_after_its_timeout(chain):
    chain.run(service(4, 80, "persistence_timeout 1"))
    assert chain.shares(1) == {"a": 1}
    with kernel_table(chain) as table:
        eventually(lambda: not table.elements("clients_0"), within=30, what="the end of the timeout")
    assert chain.shares(1) == {"b": 1}


def test_the_sorry_server_of_an_empty_pool_sees_a_local_address(chain):
    settings = "lvs_sched rr\nlvs_method FNAT\nprotocol TCP\nladdr_group_name pool4\nallow_empty"
    sorry = f"sorry_server {SERVERS['c'][4]} {PORT}"
    chain.run(f"virtual_server {VIP[4]} 80 {{\n{settings}\n{sorry}\n}}\n")

    with chain.connect() as connection:
        name, source, _ = ask(connection)
        assert (name, source != connection.getsockname()[0]) == ("c", True)


@versions
def test_the_flows_of_a_dead_server_end_and_the_sorry_server_follows_the_last(chain, version):
    sorry, vip = f"sorry_server {SERVERS['c'][version]} {PORT}", VIP[version]
    pool = {"weights": {"a": 1, "b": 1}, "each": CHECK}
    chain.run(service(version, 80, sorry, **pool), service(version, 80, protocol="UDP", **pool))
    tcp, udp = (
        {ask(each)[0]: each for each in (chain.connect(vip, 80, p) for _ in "ab")} for p in ("TCP", "UDP")
    )

    chain.stop_server("a")
    eventually(lambda: is_reset(tcp["a"]), within=30, what="a reset")
    equal(lambda: ask(udp["a"])[0], "b", within=30, what="the server of the flow")
    assert ask(tcp["b"])[0] == "b"
    assert chain.shares(4, vip) == {"b": 4}

    chain.stop_server("b")
    wait_for_servers(chain, 1)
    assert chain.shares(2, vip) == {"c": 2}
    with pytest.raises(ConnectionRefusedError):
        chain.shares(1, vip, 80, "UDP")


def test_an_empty_pool_does_not_expose_a_listener_of_the_node(chain):
    listener = chain.open(chain.node, 4)
    listener.bind(("", 80))
    listener.listen()
    chain.run(service(weights={"a": 0}))
    with pytest.raises(ConnectionRefusedError):
        chain.connect()


def test_a_flow_that_came_before_its_service_is_balanced(chain):
    chain.run(service())
    early = chain.connect(protocol="UDP")
    with pytest.raises(ConnectionRefusedError):
        ask(early)
    chain.run(service(), service(protocol="UDP"))
    early.settimeout(0.2)

    def answer():
        with contextlib.suppress(OSError):
            return ask(early)

    assert eventually(answer, within=20, what="an answer")[0] == "a"


def test_a_drain_keeps_connections_and_the_commands_show_them(chain):
    chain.run(service())
    connection = chain.connect()
    assert ask(connection)[0] == "a"
    chain.ctl("drain", SERVERS["a"][4])
    assert chain.shares(4) == {"b": 2, "c": 2}
    assert ask(connection)[0] == "a"

    (shown,) = json.loads(chain.ctl("table", "--json"))
    counters = [each["counters"] for each in shown["destinations"]]
    assert [each["weight"] for each in shown["destinations"]] == [0, 1, 1]
    assert [(each["connections"], each["active_connections"]) for each in counters] == [
        (1, 1),
        (2, 2),
        (2, 2),
    ]
    assert (shown["counters"]["connections"], shown["local_addresses"]) == (5, [LOCAL[4]])
    port, local_port = connection.getsockname()[1], ask(connection)[2]
    ends = [f"{CLIENT[4]}:{port}", f"{VIP[4]}:80", f"{LOCAL[4]}:{local_port}", f"{SERVERS['a'][4]}:{PORT}"]
    assert " ".join(ends) in " ".join(chain.ctl("sessions", "--server", SERVERS["a"][4]).split())

    connection.close()
    chain.ctl("drain", SERVERS["a"][4], "--wait", "30")


def test_packets_and_bytes_are_counted_in_each_direction(chain):
    chain.run(service(protocol="UDP"))
    flow = chain.connect(protocol="UDP")
    answers = [" ".join(ask(flow)) for _ in range(3)]
    counters = json.loads(chain.ctl("table", "--json"))[0]["counters"]
    found = [counters[name] for name in ("connections", "packets_in", "packets_out", "bytes_in", "bytes_out")]
    assert found == [1, 3, 3, 3 * 29, 3 * (28 + len(answers[0]))]


def test_groups_all_ports_marks_and_clients_on_the_node(chain):
    marked = both("192.0.2.9")[4]
    chain.run(
        f"virtual_server_group web {{\n {VIP[4]}-2 80\n}}\n",
        service(head="group web"),
        service(4, 0, "persistence_timeout 60", weights={"b": 1}, to_port=0),
        service(4, 0, f"real_server {SERVERS['c'][4]} 0 {{\n}}", head="fwmark 7", weights={"a": 2}),
    )
    for address in (VIP[4], VIP2[4]):
        assert (
            chain.shares(3, address) == chain.shares(3, address, host=chain.node) == dict.fromkeys("abc", 1)
        )
    assert ask(chain.connect(port=PORT))[:2] == ["b", LOCAL[4]]
    answers = []
    for _ in range(6):
        connection = chain.open(chain.node, 4)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, 7)
        connection.connect((marked, PORT))
        answers.append(ask(connection)[0])
    assert sorted(answers) == list("aaaacc")


def test_what_it_cannot_do_is_refused_for_that_service_with_the_reason(chain):
    chain.run(
        service(4, 80, scheduler="wlc", weights={"a": 2, "b": 1}),
        service(4, PORT, method="DR", weights={"a": 1}),
        service(6, PORT, method="TUN", weights={"a": 1}),
        service(4, 83, each="uthreshold 10", weights={"a": 1}),
    )
    assert chain.shares(3) == {"a": 2, "b": 1}
    for reason in ("cannot forward by DR", "cannot forward by TUN", "has no uthreshold", "wlc runs as wrr"):
        assert reason in chain.daemon.log.read_text()
        assert reason in " ".join(chain.problems().values())
    with pytest.raises(ConnectionRefusedError):
        chain.connect(port=83)


def test_a_reload_and_its_preview_name_a_new_substitute(chain):
    chain.run(service(method="NAT"))
    chain.daemon.config.write_text(service(method="NAT", scheduler="lc"))
    assert "lc runs as wrr" in chain.ctl("reload", "--preview")
    assert "lc runs as wrr" in chain.ctl("reload")
    assert "lc runs as wrr" not in chain.ctl("reload")


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"method": "DR"}, "cannot forward by DR"),
        ({"each": "uthreshold 10"}, "has no uthreshold"),
        ({"scheduler": "ovf"}, "has no scheduler ovf"),
    ],
)
def test_a_reload_to_what_it_cannot_do_is_refused(chain, change, reason):
    never_served = service(6, PORT, method="TUN", weights={"a": 1})
    chain.run(never_served, service(4, PORT, weights={"a": 1}))
    chain.daemon.config.write_text(POOLS + never_served + service(4, PORT, weights={"b": 1}, **change))
    chain.daemon.child.send_signal(signal.SIGHUP)
    refusal = eventually(lambda: chain.problems().get("reload_refused"), within=30, what=chain.daemon.tail)
    assert reason in refusal
    assert ask(chain.connect(port=PORT))[0] == "a"
    chain.run(never_served, service(4, PORT, weights={"b": 1}))
    assert ask(chain.connect(port=PORT))[0] == "b"


def test_a_restart_writes_nothing_and_a_stop_leaves_nothing(chain):
    blocks = (
        service(4, 80, "persistence_timeout 60"),
        service(6, scheduler="mh"),
        service(4, 81, method="NAT"),
    )
    chain.run(*blocks)
    connection = chain.connect()
    before = ask(connection)
    with kernel_table(chain) as table:
        generation = table.generation()
        chain.daemon.kill()
        chain.run(*blocks)
        assert table.generation() == generation + 2  # the owned table has ended, and is created and filled
    assert ask(connection) == before
    assert chain.daemon.stop() == 0
    assert not [name for name in (FULLNAT_TABLE, SERVICES_TABLE) if has_table(name, str(chain.node.path))]


def test_a_deleted_table_is_restored_and_its_connections_go_on(chain):
    chain.run(service())
    connection = chain.connect()
    before = ask(connection)
    with kernel_table(chain) as table:
        table.remove()
    wait_for_servers(chain, 3)
    assert ask(connection) == before
    assert chain.shares(3) == dict.fromkeys("abc", 1)


def test_the_counters_of_removed_servers_go_but_stay_in_those_of_their_service(chain):
    def counted():
        with contextlib.closing(NamedTable(SERVICES_TABLE, str(chain.node.path))) as table:
            sizes = [len(table.counters(f"{name}_udp4")) for name in ("connections", "packets")]
        counters = json.loads(chain.ctl("table", "--json"))[0]["counters"]
        return sizes, counters["connections"], counters["packets_out"]

    chain.run(service(protocol="UDP"))
    assert chain.shares(6, protocol="UDP") == dict.fromkeys("abc", 2)
    for names, elements in (("ab", 3), ("a", 2)):
        chain.run(service(protocol="UDP", weights=dict.fromkeys(names, 1)))
        equal(counted, ([elements, 2 * elements], 6, 6), within=30, what="the counters")

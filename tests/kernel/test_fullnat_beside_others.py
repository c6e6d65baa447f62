"""FULLNAT beside services of other methods, and the sizes of the kernel's tables."""

import contextlib
from pathlib import Path

import pytest
from lab.chain import PORT, SERVERS, VIP, VIP2, Chain, ask, service
from lab.daemons import QuickKeepalivePy

from keepalive_py.lab.waiting import equal, eventually

FIREWALL = """table inet firewall { chain input { type filter hook input priority 0; policy drop;
    ct state established,related accept; ct state invalid drop; meta l4proto ipv6-icmp accept;
    ct state new meta l4proto tcp accept; }; }"""


@pytest.fixture
def chain(tmp_path):
    with contextlib.closing(Chain(tmp_path, "ipvs", QuickKeepalivePy)) as built:
        yield built


def tables(chain):
    return chain.node.output(["nft", "list", "tables"]).split()[2::3]


def test_dr_and_tun_pass_a_stateful_firewall_as_without_fullnat(chain):
    """The router behind the node is the real server, and answers on a link of its own."""
    server = chain.back
    server.connect("direct", chain.front, "direct")
    server.add_addresses("direct", "10.9.0.2/24", "fd09::2/64")
    chain.front.add_addresses("direct", "10.9.0.1/24", "fd09::1/64")
    server.ip("route add 10.1.0.0/24 via 10.9.0.1", "route add fd00::10.1.0.0/120 via fd09::1")
    server.ip("link set tunl0 up", "link set ip6tnl0 up", "addr add 10.9.1.1 dev tunl0")
    server.add_addresses("lo", *VIP2.values())
    direct, targets = [], []
    for version, address in ((4, "10.3.0.2"), (6, "fd00::10.3.0.2")):
        for port, method in ((80, "DR"), (81, "TUN")):
            text = service(
                version, head=f"{VIP2[version]} {port}", method=method, weights={"a": 1}, to_port=port
            )
            direct.append(text.replace(SERVERS["a"][version], address))
            listener = chain.open(server, version)
            listener.bind((VIP2[version], port))
            listener.listen()
            targets.append((listener, VIP2[version], port))
    chain.node.output(["nft", FIREWALL])

    def all_are_served():
        for listener, *target in targets:
            with chain.connect(*target) as client, listener.accept()[0] as accepted:
                for _ in range(3):
                    client.send(b"?")
                    accepted.send(accepted.recv(1))
                    assert client.recv(1) == b"?"

    chain.run(*direct)
    all_are_served()
    assert tables(chain) == ["firewall"]
    chain.run(*direct, service(4), service(6))
    all_are_served()
    assert [ask(chain.connect(vip))[0] in SERVERS for vip in VIP.values()] == [True, True]
    chain.run(*direct)
    equal(lambda: tables(chain), ["firewall"], within=20, what="the tables")


def test_a_dr_service_for_all_ports_leaves_the_fullnat_service_of_its_address_alone(chain):
    everything = service(4, 0, "persistence_timeout 10", method="DR", to_port=0)
    chain.run(everything, service(4, PORT))
    connection = chain.connect(port=PORT)
    assert ask(connection) == ask(connection)
    assert "ESTABLISHED" in chain.ctl("sessions")


def test_expected_sessions_enlarges_conntrack_and_a_small_ipvs_table_is_a_problem(chain):
    def setting(name):
        return int(Path(f"/proc/sys/net/netfilter/nf_conntrack_{name}").read_text())

    before = {name: setting(name) for name in ("max", "buckets")}
    try:
        chain.run("global_defs {\n expected_sessions 1000\n}\n", service())
        assert {name: setting(name) for name in before} == before
        assert "ipvs_table_small" not in chain.problems()
        chain.run("global_defs {\n expected_sessions 200000\n}\n", service())
        assert (setting("max"), setting("buckets")) == (400_000, 524_288)
        problems = eventually(chain.problems, within=20, what="a problem")
        assert "conntrack_table_small" not in problems
        assert "4096 buckets for 200000 sessions" in problems["ipvs_table_small"]
        assert "options ip_vs conn_tab_bits=20" in problems["ipvs_table_small"]
    finally:
        for name, value in before.items():
            Path(f"/proc/sys/net/netfilter/nf_conntrack_{name}").write_text(str(value))


def test_status_reports_that_ipvs_does_not_update_its_counters(chain):
    chain.node.sysctl("net.ipv4.vs.run_estimation", 0)
    chain.run("global_defs {\n expected_sessions 1000\n}\n", service())
    assert "sysctl -w net.ipv4.vs.run_estimation=1" in chain.problems()["ipvs_counters_stopped"]

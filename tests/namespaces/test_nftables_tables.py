"""The nftables dataplane beside nft(8): saved rule sets, changes by hand, and the marks of the operator."""

import contextlib

import pytest
from lab.chain import CLIENT, SERVERS, VIP, Chain, ask, service

from keepalive_py.dataplane.nftables.table import NOTHING, ServiceTable
from keepalive_py.lab.waiting import equal

TABLE = "inet keepalive_py_services"
PERSISTENT = ("persistence_timeout 60", "persistence_granularity 255.255.255.0")
SERVICES = (
    service(4, 80),
    service(4, 81, *PERSISTENT),
    service(6, 80, "mh-port", scheduler="mh", protocol="UDP"),
    service(6, 0, PERSISTENT[0], to_port=0),
    service(4, 0, *PERSISTENT, f"real_server {SERVERS['c'][4]} 0 {{\n}}", head="fwmark 7", weights={"a": 2}),
)


@pytest.fixture(scope="module")
def chain(tmp_path_factory):
    with contextlib.closing(Chain(tmp_path_factory.mktemp("node"), "nftables")) as built:
        built.run(*SERVICES)
        yield built


def nft(chain, text):
    return chain.node.output(["nft", "-f", "-"], stdin=text)


def state(chain):
    with contextlib.closing(ServiceTable(str(chain.node.path))) as table:
        contents = table.read()
    return len(contents.services), contents.orphans


def test_a_saved_rule_set_loads_and_balances_without_the_daemon(chain):
    server = ask(chain.connect(port=81))[0]
    chain.daemon.kill()
    nft(chain, "flush ruleset\n" + nft(chain, "list ruleset"))
    assert state(chain) == (len(SERVICES), NOTHING)
    assert chain.shares(3) == dict.fromkeys("abc", 1)
    assert chain.shares(3, port=81) == {server: 3}
    assert set(chain.shares(40, VIP[6], 80, "UDP")) == set("abc")
    chain.run(*SERVICES)


@pytest.mark.parametrize(
    "command",
    [
        f"flush chain {TABLE} service_0",
        f"insert rule {TABLE} service_0 drop",
        f"flush chain {TABLE} remember_1",
        f"delete element {TABLE} slots4_0 {{ 1 }}",
        f"add element {TABLE} slots4_0 {{ 15 : 10.4.0.99 . 80 }}",
        f"delete element {TABLE} chains_tcp4 {{ {VIP[4]} . 80 }}",
        f"flush set {TABLE} services_tcp4",
        f"flush set {TABLE} servers4_0",
        f"flush chain {TABLE} balance",
        f"add table {TABLE} {{ flags dormant; }}",
        "flush ruleset",
    ],
)
def test_a_change_by_hand_is_repaired(chain, command):
    nft(chain, command)
    equal(lambda: state(chain), (len(SERVICES), NOTHING), within=30, what=chain.daemon.tail)
    assert chain.shares(18) == dict.fromkeys("abc", 6)


def test_the_marks_of_the_operator_stay(chain):
    ours = f"ct original ip saddr {CLIENT[4]}"
    nft(
        chain,
        f"""table inet marks {{
        chain before {{ type filter hook prerouting priority mangle; {ours} ct mark set 5 meta mark set 6; }}
        chain after {{ type filter hook forward priority 0; ct mark 5 meta mark 6 accept; {ours} reject; }}
        }}""",
    )
    assert chain.shares(3) == dict.fromkeys("abc", 1)

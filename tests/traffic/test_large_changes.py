"""A change that is too large for one transaction of nf_tables has the same result in several."""

import contextlib
import random
from ipaddress import ip_address

import pytest

from keepalive_py.dataplane.fullnat import snat_table
from keepalive_py.kernel import netlink
from keepalive_py.kernel.codecs import nft_expressions as rule
from keepalive_py.kernel.codecs.nft_objects import MEMBER, Chain, Objects, Set
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.kernel_resources import Hooks
from keepalive_py.lab.namespace import Namespace
from keepalive_py.net import Family
from keepalive_py.plan.table import ServiceKey

ADDRESS = rule.SOURCE[Family.INET]


@pytest.fixture
def host():
    with contextlib.closing(Namespace("host")) as namespace:
        yield namespace


@pytest.fixture
def table(host, monkeypatch):
    monkeypatch.setattr(netlink, "QUEUE_BYTES", 12_000)
    with contextlib.closing(NamedTable("large", str(host.path))) as opened:
        yield opened


def generate(chance):
    lookup = rule.only(Family.INET) + rule.load(ADDRESS)
    built = Objects({"entrance": Chain((lookup + rule.dispatch("services"),), Hooks.LIMITS_IPVS)})
    built.sets["services"] = Set((ADDRESS,), has_verdicts=True)
    names = [f"service{number}" for number in chance.sample(range(150), 100)]
    for name in names:
        clients = f"{name}_{chance.randrange(2)}"
        built.sets[clients] = Set((ADDRESS,))
        built.elements[clients] = {chance.randbytes(4): MEMBER}
        built.chains[name] = Chain((lookup + rule.is_in(clients) + rule.ACCEPT, rule.DROP))
    keys = (number.to_bytes(4) for number in chance.sample(range(600), 500))
    built.elements["services"] = {key: (chance.choice(names), "") for key in keys}
    return built


def test_no_part_of_a_change_leaves_a_service_without_its_rules(table, monkeypatch):
    chance = random.Random(1)
    old = generate(chance)
    table.apply(None, old)
    new = generate(chance)
    staying = {key: None for key in old.elements["services"] if key in new.elements["services"]}
    transact = table.transact

    def transact_and_look(messages):
        transact(messages)
        chains = table.listing(without_elements=("",)).chains
        assert len(chains["entrance"]) == 1
        # A dump can skip elements while the kernel resizes the set, and a query cannot.
        assert all(table._dump(table.codec.query("services", key)) for key in staying)
        assert all(len(chains[name]) == 2 for name, _ in table.elements("services").values())

    monkeypatch.setattr(table, "transact", transact_and_look)
    before = table.transactions
    table.apply(old, new)

    assert table.transactions - before > 3
    found = table.listing()
    assert found.has(new)
    assert found.chains.keys() == new.chains.keys()
    assert found.sets == new.elements


def test_an_anonymous_set_stays_with_its_rule(table):
    first = ip_address("10.200.0.0")
    pools = {ServiceKey(Family.INET, fwmark=mark): (first + mark, first) for mark in range(1, 200)}
    _, _, new = snat_table.changed(snat_table.Contents(), pools)

    table.apply(None, new)

    assert table.transactions > 3
    assert table.listing().has(Objects(new.chains))

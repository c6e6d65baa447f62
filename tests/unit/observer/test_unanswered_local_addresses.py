"""A FULLNAT server that answers the node, but not a local address."""

from ipaddress import ip_address
from types import SimpleNamespace

import pytest
from strategies import loaded
from test_detector_limits import REFUSED, SILENT, UNKNOWN, Node, probed, service

from keepalive_py.daemon.local_answers import gets_answers
from keepalive_py.health.verdict import PASSED
from keepalive_py.node.addresses import AddressState, HeldAddress
from keepalive_py.observer.source import Counts
from keepalive_py.observer.targets import Members

LOCAL = ip_address("10.200.0.1")
GROUPS = "local_address_group a {\n10.200.0.1-2\n}\nlocal_address_group b {\n10.201.0.1\n}\n"
TEXT = (
    GROUPS
    + service((1, 2), "laddr_group_name a", method="FNAT")
    + service((1, 2), "laddr_group_name b", method="FNAT", virtual="192.0.2.2")
)


class FullnatNode(Node):
    def __init__(self, text=TEXT):
        self.groups = loaded(text).config.local_address_groups
        super().__init__(text)
        self.bad, self.good = (target._replace(source=LOCAL) for target in self.targets[:2])

    def counts(self, target):
        return Counts() if target.source else super().counts(target)

    def reload(self, **options):
        return self.call(self.detector.configure, Members(self.services, self.groups), **options)

    def report(self, target):
        return probed(self.call(self.detector.on_local_waits, [target]).probes)

    def fail_twice(self, own_address=PASSED):
        assert self.report(self.bad) == [self.bad]
        assert probed(self.result(self.bad, SILENT, after=0.2).probes) == [self.good]
        assert {probe.target for probe in self.result(self.good, PASSED).probes} == {
            self.bad,
            self.targets[0],
        }
        if own_address:
            self.result(self.targets[0], own_address, after=0.01)
        return self.result(self.bad, SILENT, after=0.2)

    def ejected(self):
        return [[bool(server.ejection) for server in pool.servers] for pool in self.services]


NOWHERE = [[False, False], [False, False]]
IN_ITS_GROUP = [[True, False], [False, False]]


def test_it_leaves_only_the_services_of_that_address_until_it_answers_it():
    node = FullnatNode()
    assert list(node.fail_twice().moves) == [node.bad]
    assert node.ejected() == IN_ITS_GROUP
    assert "from the local address 10.200.0.1" in str(node.services[0].servers[0].ejection)
    node.serve(node.targets[0])
    node.result(node.targets[0], PASSED)
    node.result(node.bad, UNKNOWN)
    assert probed(node.poll(after=600).probes) == [node.bad]
    assert node.ejected() == IN_ITS_GROUP
    node.result(node.bad, PASSED)
    assert node.ejected() == NOWHERE


def test_a_server_that_drops_the_probes_from_both_addresses_is_left_to_the_usual_examination():
    node = FullnatNode()
    node.fail_twice(own_address=None)
    assert node.ejected() == NOWHERE


def test_a_server_that_answers_the_node_only_now_and_then_is_not_blamed_for_its_route():
    node = FullnatNode()
    node.report(node.bad)
    node.suspect(node.targets[0], after=0.1)
    node.result(node.bad, SILENT, after=0.1)
    node.result(node.good, PASSED)
    node.result(node.targets[0], PASSED, took=0.001, after=0.05)  # the answer to its eighth SYN
    node.result(node.bad, SILENT, after=0.2)
    assert node.ejected() == NOWHERE


@pytest.mark.parametrize(("serves_others", "ejected"), [(True, 2), (False, 3)])
def test_servers_that_fail_only_some_local_addresses_leave_half_of_the_pool(serves_others, ejected):
    node = FullnatNode(GROUPS + service((1, 2, 3, 4), "laddr_group_name a", method="FNAT"))
    *failing, good = (target._replace(source=LOCAL) for target in node.targets)
    for target in failing:
        if serves_others:
            node.serve(target.without_source)
        node.report(target)
        node.result(target, SILENT)
        node.result(good, PASSED)
        node.result(target.without_source, PASSED, after=0.01)
        node.result(target, SILENT)
    assert (sum(node.ejected()[0]), len(node.detector.stuck)) == (ejected, 3 - ejected)


def test_if_no_server_answers_the_address_none_is_ejected_and_a_dead_one_is_still_found():
    node = FullnatNode()
    node.report(node.bad)
    node.result(node.bad, SILENT)
    node.poll(after=0.5)
    assert (node.ejected(), node.detector.stuck) == (NOWHERE, {})
    node.examine(node.targets[0], SILENT, node.targets[1])
    assert node.ejected() == [[True, False], [True, False]]


def test_a_server_is_examined_from_one_address_of_a_group_at_a_time():
    node = FullnatNode()
    node.report(node.bad)
    assert node.report(node.bad) == node.report(node.bad._replace(source=LOCAL + 1)) == []
    assert node.report(node.bad._replace(source=ip_address("10.201.0.1"))) != []


def test_the_end_of_another_fault_does_not_readmit_it():
    node = FullnatNode()
    node.fail_twice()
    node.suspect(node.targets[0], after=1)
    node.result(node.targets[0], REFUSED)
    node.result(node.targets[1], PASSED)
    node.result(node.targets[0], REFUSED)
    assert node.ejected() == [[True, False], [True, False]]
    node.result(node.targets[0], PASSED)
    assert node.ejected() == IN_ITS_GROUP


def test_a_reload_keeps_the_ejection_unless_it_removes_the_address():
    node = FullnatNode()
    node.fail_twice()
    node.reload()
    assert node.ejected() == IN_ITS_GROUP
    node.groups = loaded(TEXT.replace("10.200.0.1-2", "10.200.0.2")).config.local_address_groups
    node.reload()
    assert node.ejected() == NOWHERE


@pytest.mark.parametrize(
    ("has_local_routes", "held", "expected"),
    [
        (None, {}, True),
        (True, {}, True),
        (False, {}, False),
        (None, {"192.0.2.1": AddressState.SERVING, "192.0.2.9": AddressState.STANDBY}, True),
        (None, {"192.0.2.1": AddressState.STANDBY, "192.0.2.9": AddressState.SERVING}, False),
        (None, {"192.0.2.1": AddressState.SERVING, "10.200.0.1": AddressState.STANDBY}, False),
    ],
)
def test_no_answer_is_expected_without_the_local_routes_or_on_a_backup(has_local_routes, held, expected):
    announcement = SimpleNamespace(
        local=SimpleNamespace(ranges=["10.200.0.0/16"]), has_local_routes=has_local_routes
    )
    task = (
        None if has_local_routes is None else SimpleNamespace(vips=SimpleNamespace(announcement=announcement))
    )
    addresses = [HeldAddress(ip_address(address), state) for address, state in held.items()]
    vs = loaded(TEXT).config.virtual_servers[0]
    assert (
        gets_answers(vs, LOCAL, SimpleNamespace(task=task), SimpleNamespace(addresses=lambda: addresses))
        is expected
    )

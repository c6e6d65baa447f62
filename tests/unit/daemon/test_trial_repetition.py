"""When a trial has repeated the test that a change has failed."""

from ipaddress import ip_address

import pytest

from keepalive_py.config.model import Forwarding
from keepalive_py.daemon.trial.evaluation import evaluate_change
from keepalive_py.daemon.trial.repetition import tests_of as failed_tests
from keepalive_py.daemon.trial.repetition import unrepeated
from keepalive_py.daemon.trial.views import NodeView, ServerPath, ServerView, ServiceView
from keepalive_py.net import Endpoint, Family, Protocol
from keepalive_py.plan.table import ServiceKey
from keepalive_py.problem import Problem

KEY = ServiceKey(Family.INET, Protocol.TCP, Endpoint(ip_address("192.0.2.10"), 80))
SERVER = Endpoint(ip_address("10.0.0.1"), 80)


def node(method=Forwarding.NAT, is_up=True, **server):
    servers = {SERVER: ServerView(path=ServerPath(method, 80), **server)}
    return NodeView(services={KEY: ServiceView(servers=servers, is_up=is_up)})


BUSY, QUIET = node(connections=5, completed=5), node(is_probe_answered=True)


def test_a_probe_does_not_stand_in_for_the_clients_that_have_failed():
    tests = failed_tests(evaluate_change(BUSY, node(Forwarding.DR, stuck=5)).failures)

    assert "has no clients" in unrepeated(tests, QUIET)
    assert "has no clients" in unrepeated(tests, BUSY, QUIET)
    assert unrepeated(tests, BUSY) == unrepeated(tests, BUSY, BUSY) == ""


def test_a_failed_probe_is_repeated_without_clients():
    failure = Problem("server_unreachable", "does not answer", remedy="start it")
    tests = failed_tests(evaluate_change(QUIET, node(Forwarding.DR, probe_failure=failure)).failures)

    assert unrepeated(tests, QUIET) == unrepeated(tests, QUIET, QUIET) == ""
    assert unrepeated(tests, QUIET, node())


@pytest.mark.parametrize("is_up", [True, False])
def test_a_service_that_is_down_anyway_cannot_lose_its_quorum_again(is_up):
    tests = failed_tests(evaluate_change(QUIET, node(is_up=False)).failures)

    assert bool(unrepeated(tests, node(is_up=False), node(is_up=is_up))) != is_up

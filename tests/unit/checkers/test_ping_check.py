"""PING_CHECK against scripted answers."""

from __future__ import annotations

from ipaddress import ip_address

import pytest
from conversing import converse

from keepalive_py.checkers.operations import Ping, ProbeFailed, Source
from keepalive_py.checkers.ping import CHECKER, PingCheck, operation, ping_check
from keepalive_py.health.verdict import PASSED, Failed, Reason
from keepalive_py.net import Endpoint

TARGET = Endpoint(ip_address("192.0.2.7"), 80)


def probe_of(check):
    return ping_check(check, operation(check))


def test_a_reply_is_success() -> None:
    wishes, verdict = converse(probe_of(PingCheck(target=TARGET, connect_timeout=1.5)), 0.0004)
    assert wishes == [Ping(TARGET.address, 1.5)]
    assert verdict == PASSED


@pytest.mark.parametrize("reason", [Reason.TIMEOUT, Reason.UNREACHABLE])
def test_no_reply_is_a_failure(reason: Reason) -> None:
    _, verdict = converse(probe_of(PingCheck(target=TARGET)), ProbeFailed(reason, "why"))
    assert verdict == Failed(reason, "why")


def test_source_address_and_interface_are_used_and_nothing_else() -> None:
    here = ip_address("192.0.2.1")
    check = PingCheck(target=TARGET, bindto=here, bind_if="eth0", bind_port=99, fwmark=3)
    wishes, _ = converse(probe_of(check), 0.1)
    assert wishes == [Ping(TARGET.address, 5.0, source=Source(here, interface="eth0"))]


def test_servers_that_differ_in_port_only_are_one_probe() -> None:
    assert CHECKER.sharing_key is not None
    other = PingCheck(target=Endpoint(TARGET.address, 443))
    assert CHECKER.sharing_key(PingCheck(target=TARGET)) == CHECKER.sharing_key(other)

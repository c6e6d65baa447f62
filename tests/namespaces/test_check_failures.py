"""Each checker against each way in which a server, the path or this host can fail."""

import pytest
from lab.check_refusals import *  # noqa: F403
from lab.check_refusals import CHECKS, SILENT_PORT, run_checks

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.blocks.check import NetworkCheckConfig
from keepalive_py.health.verdict import Failed, Passed, Unknown


def verdicts(node, address, *arguments, **options):
    """Return the type of the verdict of each check."""
    return {
        check: type(each)
        for check, each in run_checks(node, [address], *arguments, **options)[address].items()
    }


def test_every_network_checker_is_tried():
    kinds = {kind for kind, each in REGISTRY.items() if issubclass(each.config, NetworkCheckConfig)}
    assert kinds == {kind for kind, _ in CHECKS}


@pytest.mark.parametrize(
    "address", ["10.0.0.9", "fd00::9", "10.0.3.1", "fd00::3:1"], ids=["off", "off6", "no route", "no route6"]
)
def test_a_server_that_cannot_be_reached_fails(node, address):
    """The timeout is shorter than that of ARP."""
    assert verdicts(node, address) == dict.fromkeys(CHECKS, Failed)


@pytest.mark.parametrize("address", ["10.0.2.1", "fd00::2:1"])
def test_a_router_reports_the_host_of_a_plain_udp_check(node, address):
    plain = ("UDP_CHECK", "")
    assert verdicts(node, address, checks=[plain], timeout=10) == {plain: Failed}


@pytest.mark.parametrize("address", ["10.0.0.2", "fd00::2"])
def test_a_closed_port_fails(node, address):
    expected = {**dict.fromkeys(CHECKS, Failed), ("PING_CHECK", ""): Passed}
    assert verdicts(node, address, timeout=10) == expected


@pytest.mark.parametrize("address", ["10.0.0.2", "fd00::2"])
def test_a_silent_server_fails_every_check_that_asks_for_a_reply(node, address):
    content = [("TCP_CHECK", ""), ("TCP_CHECK", "half_open"), ("UDP_CHECK", ""), ("PING_CHECK", "")]
    expected = {**dict.fromkeys(CHECKS, Failed), **dict.fromkeys(content, Passed)}
    assert verdicts(node, address, SILENT_PORT, timeout=2) == expected


@pytest.mark.parametrize(
    ("address", "line"),
    [("10.0.0.2", "bindto 10.0.0.77"), ("fd00::2", "bindto fd00::77"), ("10.0.0.2", "bind_if missing0")],
)
def test_a_failure_of_this_host_is_not_that_of_the_server(node, address, line):
    assert verdicts(node, address, SILENT_PORT, line) == dict.fromkeys(CHECKS, Unknown)


@pytest.mark.parametrize(
    ("address", "limit"), [("10.0.0.2", "ipv4.icmp_rate"), ("fd00::2", "ipv6.icmp.rate")]
)
def test_closed_udp_ports_fail_although_the_host_limits_its_errors(node, address, limit):
    ports = (*range(20, 24), SILENT_PORT, *range(24, 29))
    expected = {
        ("UDP_CHECK", f"connect_port {each}"): Passed if each == SILENT_PORT else Failed for each in ports
    }
    node.peer.sysctl(f"net.{limit}mask", 1 if ":" in address else 1 << 3)  # destination unreachable
    node.peer.sysctl(f"net.{limit}limit", 1000)
    try:
        assert verdicts(node, address, checks=list(expected), timeout=0.3) == expected
    finally:
        node.peer.sysctl(f"net.{limit}limit", 0)

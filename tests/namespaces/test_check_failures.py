"""Each checker against each way in which a server, the path or this host can fail."""

import asyncio
import socket

import pytest

from keepalive_py.checkers import REGISTRY
from keepalive_py.cli.commands.try_checks import run_once
from keepalive_py.config.blocks.check import NetworkCheckConfig
from keepalive_py.config.build import load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.health.verdict import Failed, Passed, Unknown
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.probing import Engine
from keepalive_py.python_checks.vetting import vet
from keepalive_py.python_checks.workers import Workers

URL = "url {\npath /\n}"
CHECKS = [
    *((kind, "") for kind in ("TCP_CHECK", "SMTP_CHECK", "DNS_CHECK", "UDP_CHECK", "PING_CHECK")),
    *((kind, "") for kind in ("TOA_CHECK", "REDIS_CHECK")),
    ("TCP_CHECK", "half_open"),
    ("UDP_CHECK", "require_reply"),
    ("HTTP_GET", URL),
    ("SSL_GET", URL),
    ("AGENT_CHECK", "agent_required"),
    ("EXPECT_CHECK", "expect hello"),
    *((kind, "user root\nusername lb") for kind in ("MYSQL_CHECK", "PGSQL_CHECK", "GRPC_CHECK")),
    ("LDAP_CHECK", "user root"),
    ("PYTHON_CHECK", "user root\ncall keepalive_py.python_checks.clients.ldap:check"),
]
SILENT_PORT = 7


@pytest.fixture(scope="module")
def node():
    """Its neighbour 10.0.0.2 has one silent port, and reports the network 10.0.2.0 as unreachable."""
    node, peer = Namespace("node"), Namespace("peer")
    for host in (node, peer):
        host.sysctl("net.ipv6.conf.default.accept_dad", 0)
    link(node, "eth0", peer, "eth0")
    for name in ("ipv4.ip_forward", "ipv6.conf.all.forwarding"):
        peer.sysctl(f"net.{name}", 1)
    for host, number in ((node, 1), (peer, 2)):
        host.ip(f"address add 10.0.0.{number}/24 dev eth0", f"address add fd00::0:{number}/112 dev eth0")
    node.ip("route add 10.0.2.0/24 via 10.0.0.2", "route add fd00::2:0/112 via fd00::2")
    peer.ip("route add unreachable 10.0.2.0/24", "route add unreachable fd00::2:0/112")
    for name in ("ipv4.icmp_ratelimit", "ipv6.icmp.ratelimit"):
        peer.sysctl(f"net.{name}", 0)
    options = {"family": socket.AF_INET6, "dualstack_ipv6": True}
    with (
        peer.call(socket.create_server, ("", SILENT_PORT), **options),
        peer.call(socket.socket, socket.AF_INET6, socket.SOCK_DGRAM) as datagrams,
    ):
        datagrams.bind(("", SILENT_PORT))
        yield node
    node.close()
    peer.close()


def verdicts(node, address, port=9, more="", checks=CHECKS, timeout=1):
    """Return the type of the verdict of each check."""
    blocks = "".join(f"{kind} {{\nconnect_timeout {timeout}\n{lines}\n{more}\n}}\n" for kind, lines in checks)
    head = "virtual_server fwmark 1 {\nlb_algo rr\nlb_kind NAT\n"
    text = f"{head}real_server {address} {port} {{\n{blocks}}}\n}}\n"
    loaded = load("/c", Documents({"/c": text}), ReadOptions(), REGISTRY)
    assert loaded.exit_status == 0, loaded.diagnostics
    config = vet(loaded).config
    [server] = config.virtual_servers[0].real_servers

    async def run():
        engine = Engine(registry=REGISTRY, on_error=lambda *_: None)
        engine.attach(asyncio.get_running_loop())
        workers = Workers(engine)
        try:
            await workers.prepare(config)
            await workers.wait_imported()
            results = await asyncio.gather(*(run_once(engine, check) for check in server.checks))
            return [verdict for verdict, _ in results]
        finally:
            await workers.close()
            await engine.close()

    return dict(zip(checks, map(type, node.run(run())), strict=True))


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

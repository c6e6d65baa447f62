"""Each network check against each way to refuse it. The suites of both kernels import this test."""

import asyncio
import socket

import pytest

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.build import load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.daemon.single_checks import run_once
from keepalive_py.health.verdict import Failed, Unknown
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.probing import Engine
from keepalive_py.probing.ring import open_ring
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
REJECTS = [
    "tcp reset",
    *(f"icmpx {each}" for each in ("port-unreachable", "host-unreachable", "no-route", "admin-prohibited")),
]
REFUSALS = [
    *((hook, way) for hook in ("output", "input") for way in REJECTS),
    *(("route", way) for way in ("unreachable", "prohibit", "blackhole")),
]


def refuse(node, peer):
    """Refuse 10.0.4.N and fd00::4:N in the Nth way: by a rule of the node or of the peer, or by a route."""
    node.ip("route add 10.0.4.0/24 via 10.0.0.2", "route add fd00::4:0/112 via fd00::2")
    peer.sysctl("net.ipv4.icmp_ratemask", 0)
    peer.output(["sh", "-c", "echo > /proc/sys/net/ipv6/icmp/ratemask"])
    for number, (place, way) in enumerate(REFUSALS, 1):
        for family, address in (("ip", f"10.0.4.{number}"), ("ip6", f"fd00::4:{number}")):
            peer.ip(f"address add {address} dev eth0")
            if place == "route":
                node.ip(f"route add {way} {address}")
                continue
            rules = f"{family} daddr {address} reject with {way}; {family} daddr {address} reject;"
            text = f"table inet wall {{ chain c {{ type filter hook {place} priority 0; {rules} }}; }}"
            (node if place == "output" else peer).output(["nft", "-f", "-"], stdin=text)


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
    refuse(node, peer)
    node.peer = peer
    options = {"family": socket.AF_INET6, "dualstack_ipv6": True}
    with (
        peer.call(socket.create_server, ("", SILENT_PORT), **options),
        peer.call(socket.socket, socket.AF_INET6, socket.SOCK_DGRAM) as datagrams,
    ):
        datagrams.bind(("", SILENT_PORT))
        yield node
    node.close()
    peer.close()


def run_checks(node, addresses, port=9, more="", checks=CHECKS, timeout=1, engine_name="epoll"):
    """Return the verdict of each check for each address."""
    blocks = "".join(f"{kind} {{\nconnect_timeout {timeout}\n{lines}\n{more}\n}}\n" for kind, lines in checks)
    text = "".join(
        f"virtual_server fwmark {mark} {{\nlb_algo rr\nlb_kind NAT\n"
        f"real_server {each} {port} {{\n{blocks}}}\n}}\n"
        for mark, each in enumerate(addresses, 1)
    )
    loaded = load("/c", Documents({"/c": text}), ReadOptions(), REGISTRY)
    assert loaded.exit_status == 0, loaded.diagnostics
    config = vet(loaded).config

    async def run_server(engine, number, server):
        await asyncio.sleep(0.1 * number)  # all at once would overload the workers in the test kernel
        results = await asyncio.gather(*(run_once(engine, check) for check in server.checks))
        return dict(zip(checks, (verdict for verdict, _ in results), strict=True))

    async def run():
        engine = Engine(registry=REGISTRY, on_error=lambda *_: None, ring=open_ring(engine_name, pytest.fail))
        engine.attach(asyncio.get_running_loop())
        workers = Workers(engine)
        try:
            await workers.prepare(config)
            await workers.wait_imported()
            return await asyncio.gather(
                *(
                    run_server(engine, number, each.real_servers[0])
                    for number, each in enumerate(config.virtual_servers)
                )
            )
        finally:
            await workers.close()
            await engine.close()

    return dict(zip(addresses, node.run(run(), limit=120), strict=True))


@pytest.mark.parametrize("engine", ["epoll", "io_uring"])
def test_every_check_fails_for_every_way_to_refuse(node, engine):
    """A rule of this node that stops a packet can also be an error of the system call, which is unknown."""
    ways = {
        address: (place, way)
        for number, (place, way) in enumerate(REFUSALS, 1)
        for address in (f"10.0.4.{number}", f"fd00::4:{number}")
    }
    wrong = [
        (address, *ways[address], check, verdict)
        for address, row in run_checks(node, ways, engine_name=engine, timeout=2).items()
        for check, verdict in row.items()
        if not isinstance(verdict, Failed) and not (ways[address][0] == "output" and is_forbidden(verdict))
    ]
    assert not wrong, "\n".join(map(str, wrong))


def is_forbidden(verdict):
    return isinstance(verdict, Unknown) and "Operation not permitted" in verdict.detail

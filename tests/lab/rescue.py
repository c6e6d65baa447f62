"""Additions to the pool of `deaths`: what stands in front of the node, and what its clients see."""

import asyncio
import contextlib
import re

from keepalive_py.lab.namespace import Namespace, link
from lab.daemons import QuickKeepalivePy
from lab.deaths import LOCAL, PORT, set_rules
from lab.topology import VIP

ROUTED = {4: "10.200.0.1", 6: "fd20::1"}  # a local address that is on no interface
INNER_VIPS = "10.99.0.2", "10.99.0.3"
FRONTS = ("masquerading", "NAT", "FNAT")
IS_EARLY_RESET = f"tcp sport {PORT} tcp flags & (syn | rst | ack) == rst | ack tcp sequence 1 tcp ackseq 0"


class Seen:
    """Counts at the client the resets that hurry it, and the packets with a server's own address."""

    def __init__(self, pool):
        self._client = pool.client
        from_servers = "ip saddr 10.2.0.0/24 tcp sport", "ip6 saddr fd02::/64 tcp sport"
        rules = [f"{IS_EARLY_RESET} counter", *(f"{match} {PORT} counter drop" for match in from_servers)]
        set_rules(pool.client, *rules)

    def _counts(self):
        return list(
            map(int, re.findall(r"packets (\d+)", self._client.output(["nft", "list table inet own"])))
        )

    @property
    def resets(self):
        return self._counts()[0]

    @property
    def untranslated(self):
        return sum(self._counts()[1:])


def use_old_syn_timing(pool):
    """Let the client wait 1, 2 and 4 s between its SYNs, as before Linux 6.5. A wasted SYN then costs
    most."""
    pool.client.output(["sysctl", "-qe", "net.ipv4.tcp_syn_linear_timeouts=0"])


def come_together(pool, count, **options):
    """Return the results of so many clients that connect at once."""

    async def ask():
        return await asyncio.gather(*(pool.request(**options) for _ in range(count)))

    return pool.client.run(ask())


def lose_answers(pool, match):
    """Drop packets as the network would, before conntrack sees them."""
    set_rules(pool.node, f"{match} tcp sport {PORT} drop", priority=-400)


def count_abandoned(pool):
    return pool.node.output(["nft", "list set inet keepalive_py_clients abandoned_nat4"]).count(f" . {PORT}")


def with_routed_address(pool, text):
    return text.replace(LOCAL[pool.version], ROUTED[pool.version])


def set_route_back(pool, host, *, exists):
    host.ip(f"route {'del' if exists else 'add'} blackhole {ROUTED[pool.version]}")


@contextlib.contextmanager
def in_front(pool, kind, directory, dataplane):
    """Send the IPv4 clients through a router with random ports, or through another node with `redispatch`.

    That node's real servers are INNER_VIPS. The context yields its daemon, if any.
    """
    with contextlib.ExitStack() as stack:
        front = stack.enter_context(contextlib.closing(Namespace("front")))
        link(pool.topology.switch, front.name, front, "eth0")
        pool.topology.switch.ip(f"link set {front.name} master bridge")
        for name, value in {
            "ip_forward": 1,
            "conf.all.send_redirects": 0,
            "conf.eth0.send_redirects": 0,
        }.items():
            front.sysctl(f"net.ipv4.{name}", value)
        front.ip("addr add 10.1.0.3/24 dev eth0", "route add 10.99.0.0/24 via 10.1.0.1")
        pool.client.ip("route replace 10.99.0.0/24 via 10.1.0.3")
        if kind == "masquerading":
            chain = "type nat hook postrouting priority 100; masquerade fully-random"
            front.output(["nft", f"table ip nat {{ chain c {{ {chain}; }}; }}"])
            yield None
            return
        # Clients keep their destination, so this node has that virtual address too, and forwards to others.
        front.ip(f"addr add {VIP[4]} dev lo", "addr add 10.1.0.4/24 dev eth0")
        pool.node.ip(
            f"addr add {INNER_VIPS[0]} dev lo",
            f"addr add {INNER_VIPS[1]} dev lo",
            "route add 10.1.0.2 via 10.1.0.3",
        )
        (home := directory / "front").mkdir()
        options = ("-G", "--dataplane", dataplane, "--state-directory", str(home / "state"))
        daemon = QuickKeepalivePy(front, home, options=options)
        daemon.config.write_text(f"""
            local_address_group own {{\n10.1.0.4\n}}
            virtual_server {VIP[4]} {PORT} {{
                protocol TCP\nlvs_sched rr\nlvs_method {kind}\nredispatch
                {"laddr_group_name own" * (kind == "FNAT")}
                real_server {INNER_VIPS[0]} {PORT} {{\n}}
                real_server {INNER_VIPS[1]} {PORT} {{\n}}
            }}
        """)
        daemon.start_and_wait()
        stack.callback(daemon.stop)
        yield daemon


def text_behind(pool, kind, *lines):
    """Return the file of the pool's node for what is in front of it."""
    if kind == "masquerading":
        return pool.text(*lines)
    return f"virtual_server_group g {{\n{INNER_VIPS[0]}-3 {PORT}\n}}\n" + pool.text(*lines, head="group g")

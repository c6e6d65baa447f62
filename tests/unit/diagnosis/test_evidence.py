"""The pure parts of the diagnosis. The suites with a kernel have the real packets and rules."""

import json
import struct
from ipaddress import ip_address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keepalive_py.config.model import Tunnel, TunnelChecksum, TunnelType
from keepalive_py.dataplane.interface import Counters
from keepalive_py.diagnosis import firewall
from keepalive_py.diagnosis.half_open import SAMPLE_SIZE, HalfOpenTracker
from keepalive_py.diagnosis.handshakes import MEMORY_TIME, Handshakes, RecentClients
from keepalive_py.diagnosis.mtu import are_mostly_too_big
from keepalive_py.net import Endpoint, Family, Protocol
from keepalive_py.problem import MAX_OF_A_KIND, Problem, merged
from keepalive_py.sessions.model import Session
from keepalive_py.wire import probes as packets


def sample(text):
    """A word is a connection: its server, its port, and `?` if it is half open."""
    return [
        Session(
            6,
            b"c",
            int(word[1]),
            b"v",
            80,
            b"",
            0,
            word[0].encode(),
            80,
            "SYN_RECV" if "?" in word else "FIN_WAIT",
            9,
        )
        for word in text.split()
    ]


@pytest.mark.parametrize(
    ("samples", "stuck"),
    [
        (["a1? a2?"], []),
        (["a1? a2?", "a1? a2? a3?"], [1, 2]),
        (["a1? a2?", "a1? a2"], []),
        (["a1?", "a1? a2", "a1? a2"], []),  # a stray SYN at a server that works
        (["a1", "a1 a2?", "a1 a2?"], [2]),  # it worked before
        (["a1?", "a1? b2"], [1]),  # another server works
        (["a1?", "a1?", ""], []),
    ],
)
def test_connections_that_are_stuck(samples, stuck):
    tracker = HalfOpenTracker()
    for text in samples:
        tracker.update(sample(text))
    assert [session.client_port for session in tracker.stuck] == stuck


@pytest.mark.parametrize(
    ("samples", "overtaken"),
    [
        (["a1?", "a1? a2", "a1?"], [1]),  # also when the closed one has gone
        (["", "a1? a2", "a1? a2"], []),  # either may be the first
        (["a1? a2", "a1? a2 a3"], [1]),
        (["a1", "a1 a2?", "a1 a2?"], []),
        (["a1?", "a1? b2"], []),
    ],
)
def test_only_a_later_handshake_overtakes(samples, overtaken):
    tracker = HalfOpenTracker()
    for text in samples:
        tracker.update(sample(text))
    assert [session.client_port for session in tracker.overtaken] == overtaken


def test_clients_are_remembered_for_a_time_and_up_to_a_number():
    clients, (served, waiting) = RecentClients(), sample("a1 b2?")
    clients.update([served, waiting], 0)
    clients.update([], 10)
    assert (clients.sessions(MEMORY_TIME - 1), clients.sessions(MEMORY_TIME)) == ([served], [])
    many = [served._replace(client=number.to_bytes(4)) for number in range(SAMPLE_SIZE)]
    clients.update(many, 20)
    assert clients.sessions(20) == many


@pytest.mark.parametrize("address", [bytes(range(4)), bytes(range(16))])
def test_handshakes_survive_json(address):
    fullnat = Session(6, address, 1, address[::-1], 2, address, 3, address, 4, "TIME_WAIT", 0)
    known = Handshakes([fullnat], [fullnat._replace(local=b"", local_port=0, state="SYN_SENT")], [])
    assert Handshakes.from_json(json.loads(json.dumps(known.as_json()))) == known


@pytest.mark.parametrize(
    ("connections", "octets", "errors", "expected"),
    [
        (4, 53_000, 32, True),
        (4, 20_000, 2, False),
        (4, 2_000, 900, False),
        (4, 10**7, 32, False),
        (0, 0, 5, False),
    ],
)
def test_icmp_errors_that_explain_the_traffic(connections, octets, errors, expected):
    assert are_mostly_too_big(Counters(connections=connections, bytes_in=octets), errors, 1480) is expected


TUNNELS = [
    Tunnel(),
    Tunnel(TunnelType.GRE),
    Tunnel(TunnelType.GRE, 0, TunnelChecksum.CSUM),
    Tunnel(TunnelType.GUE, 6080),
]


@pytest.mark.parametrize("tunnel", TUNNELS)
@pytest.mark.parametrize("inner", ["10.0.0.", "fd00::"])
def test_an_icmp_error_about_a_tunnel_names_the_probe_in_it(tunnel, inner):
    source, target = Endpoint(ip_address(f"{inner}1"), 61000), Endpoint(ip_address(f"{inner}9"), 80)
    node, server = ip_address("10.1.0.1"), ip_address("10.1.0.2")
    probe = packets.segment(source, target, 77, 2)
    outer = packets.encapsulated(probe, Endpoint(node, 61000), server, tunnel)
    assert len(outer) - len(probe) == packets.overhead(server, tunnel)
    reply = packets.parse_reply(packets.ip_packet(server, node, 1, b"\3\3" + bytes(6) + outer))
    assert reply[:4] == (packets.Kind.NO_TUNNEL, source, target, 77)


@pytest.mark.sampled
@given(
    st.sampled_from([1, 6, 58]),
    st.sampled_from(["10.0.0.1", "fd00::1"]),
    st.binary(max_size=90),
    st.integers(0, 130),
)
def test_a_broken_answer_raises_nothing(protocol, address, body, length):
    packet = packets.ip_packet(ip_address(address), ip_address(address), protocol, b"\3" + body)[:length]
    assert isinstance(packets.parse_reply(packet), packets.Reply | None)


class OneRule:
    """A chain with the policy drop, and a rule of iptables-nft that accepts."""

    def __init__(self, name, revision, info):
        self.match = ("match", {"name": name.encode(), "rev": revision.to_bytes(4), "info": info})

    def base_chains(self):
        return [firewall.BaseChain(firewall.Table(2, "filter"), "INPUT", 1, 0, firewall.DROP)]

    def rules(self, table, chain):
        return [firewall.Rule(1, [self.match, ("queue", {})])]


def multiport(*ports, ranges=b""):
    return struct.pack("=BB15H15sB", 1, len(ports), *ports, *[0] * (15 - len(ports)), ranges, 0)


def conntrack(states, inverted=0):
    return struct.pack("=146x3H16x", 1, inverted, states)


@pytest.mark.parametrize(
    ("name", "revision", "info", "is_dropped"),
    [
        ("tcp", 0, struct.pack("=4H4x", 0, 65535, 80, 80), False),
        ("tcp", 0, struct.pack("=4H4x", 0, 65535, 22, 22), True),
        ("tcp", 0, struct.pack("=4H4x", 53, 53, 0, 65535), False),  # the client's port is unknown
        ("multiport", 1, multiport(22, 70, 90, ranges=b"\0\1"), False),
        ("multiport", 1, multiport(22, 81, 90, 443, ranges=b"\0\1"), True),
        ("conntrack", 3, conntrack(6), True),
        ("conntrack", 3, conntrack(8), False),
        ("conntrack", 3, conntrack(8, inverted=1), True),
        ("recent", 1, b"", False),
    ],
)
def test_matches_of_iptables(name, revision, info, is_dropped):
    packet = firewall.Packet(
        family=Family.INET, protocol=Protocol.TCP, target_port=80, tcp_flags=2, state=firewall.NEW
    )
    assert bool(firewall.dropping(OneRule(name, revision, info), firewall.Hook.INPUT, packet)) is is_dropped


def test_problems_are_merged_and_limited():
    alike = [Problem("a", "what", f"place {number}") for number in range(1000)]
    assert [each.where for each in merged(alike)] == ["place 0 and 999 more"]
    different = merged(Problem("a", "what", str(number), remedy=str(number)) for number in range(100))
    assert (len(different), different[-1].where) == (MAX_OF_A_KIND, "9 and 90 more")

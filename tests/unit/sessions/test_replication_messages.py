"""Messages between the nodes, and the requests to the kernel."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pyroute2.netlink.nfnetlink.nfctsocket import nfct_msg

from keepalive_py.kernel.codecs import conntrack_changes as changes
from keepalive_py.kernel.codecs import nflog
from keepalive_py.kernel.codecs.conntrack import Flow
from keepalive_py.kernel.codecs.netlink import NLMSG_DONE, attribute, netfilter_message
from keepalive_py.sessions.replication import messages
from keepalive_py.sessions.replication.entry_rules import buddy_of
from keepalive_py.sessions.replication.messages import HEADER, Kind


def flow(protocol: int, *addresses: str) -> Flow:
    family = socket.AF_INET6 if ":" in addresses[0] else socket.AF_INET
    client, virtual, local, server = (socket.inet_pton(family, address) for address in addresses)
    return Flow(protocol, client, 1111, virtual, 80, local, 2222, server, 8080)


FLOWS = [
    flow(6, "172.16.0.1", "192.0.2.10", "10.200.1.1", "10.2.0.101"),
    flow(17, "172.16.0.2", "192.0.2.10", "10.200.1.1", "10.2.0.102"),
    flow(6, "2001:db8::1", "2001:db8::2", "2001:db8::3", "2001:db8::4"),
]
ADDRESSES = {4: ("CTA_IP_V4_SRC", "CTA_IP_V4_DST"), 16: ("CTA_IP_V6_SRC", "CTA_IP_V6_DST")}


def decoded(request: bytes) -> nfct_msg:
    """Decode with pyroute2."""
    message = nfct_msg(request)
    message.decode()
    return message


@pytest.mark.parametrize("each", FLOWS, ids=str)
def test_pyroute2_reads_what_we_create(each: Flow) -> None:
    size = len(each.client)
    other = Flow(each.protocol, bytes(size), 1, bytes(size), 2, bytes(size), 3, bytes(size), 4)
    records = b"".join(changes.RECORDS[size].pack(*flow, 3) for flow in (other, each))
    requests = changes.create(records, size, 900, 6)
    length = len(requests) // 2
    message = decoded(requests[length:])
    assert message["header"]["sequence_number"] == 7
    assert message["header"]["length"] == length
    original = message.get_attr("CTA_TUPLE_ORIG")
    source, destination = ADDRESSES[len(each.client)]
    family = socket.AF_INET if len(each.client) == 4 else socket.AF_INET6
    addresses = original.get_attr("CTA_TUPLE_IP")
    assert addresses.get_attr(source) == socket.inet_ntop(family, each.client)
    assert addresses.get_attr(destination) == socket.inet_ntop(family, each.virtual)
    ports = original.get_attr("CTA_TUPLE_PROTO")
    assert ports.get_attr("CTA_PROTO_NUM") == each.protocol
    assert (ports.get_attr("CTA_PROTO_SRC_PORT"), ports.get_attr("CTA_PROTO_DST_PORT")) == (1111, 80)
    assert message.get_attr("CTA_TIMEOUT") == 900


def test_requests_for_different_protocols_are_refused() -> None:
    records = b"".join(changes.FIVE_TUPLES[4].pack(*each[:5]) for each in FLOWS[:2])
    with pytest.raises(ValueError, match="protocols"):
        changes.delete(records, 4, 1)


def parts(encoded: Iterable[bytes]) -> list[tuple[int, bytes]]:
    """Return the size of addresses and the body of each message."""
    return [(HEADER.unpack_from(each)[1], each[HEADER.size :]) for each in encoded]


RECORDS = [changes.RECORDS[len(each.client)].pack(*each, state) for state, each in enumerate(FLOWS)]


def test_each_message_has_connections_of_one_family_and_protocol() -> None:
    received = parts(messages.encode_records(Kind.COPY, RECORDS * 2))
    assert [messages.decode_records(*each) for each in received] == [[record] * 2 for record in RECORDS]


def test_a_message_has_a_limited_number_of_connections() -> None:
    received = parts(messages.encode_records(Kind.COPY, RECORDS[:1] * (messages.MAX_RECORDS + 1)))
    assert [len(messages.decode_records(*each)) for each in received] == [messages.MAX_RECORDS, 1]


def test_no_message_is_longer_than_an_earlier_release_accepts():
    assert max(len(body) for _, body in messages.join_records(RECORDS * 2000)) <= 64_000


@pytest.mark.parametrize("kinds", [2, 3])
def test_the_servers_ends_of_many_connections(kinds):
    ends = [changes.FIVE_TUPLES[len(f.client)].pack(f.protocol, *f[7:], *f[5:7]) for f in FLOWS[:kinds]]
    assert changes.extract_server_tuples(RECORDS[:kinds] * 100) == ends * 100


@pytest.mark.parametrize("timestamps", [[1.0, 1.0], [-5.5, float("-inf")]])
def test_timestamps_arrive_as_they_were_sent(timestamps):
    ((_, body),) = parts([messages.encode_timestamps(timestamps, 7)])
    assert list(messages.decode_with_timestamps(4, b"".join(RECORDS[:2]), body, 7).values()) == timestamps


def test_ends_arrive_as_they_were_sent() -> None:
    received = parts(messages.encode_records(Kind.FIND, changes.extract_client_tuples(RECORDS)))
    assert [changes.FIVE_TUPLES[size].unpack(body) for size, body in received] == [each[:5] for each in FLOWS]


def test_connections_are_selected_by_their_virtual_address() -> None:
    assert changes.select_destinations(RECORDS, {FLOWS[0].virtual, FLOWS[2].client}) == RECORDS[:2]
    assert changes.select_destinations(RECORDS, {FLOWS[2].virtual, FLOWS[0].local}) == RECORDS[2:]


@pytest.mark.parametrize(("size", "body"), [(4, b"x"), (5, b""), (16, b"x" * 73)])
def test_a_malformed_message_raises_what_the_receiver_catches(size: int, body: bytes) -> None:
    with pytest.raises((struct.error, KeyError)):
        messages.decode_records(size, body)


IPV4 = bytes.fromhex("4500002800004000400600000a0000010a000002") + struct.pack(">HH", 5, 6)
IPV4_OPTIONS = b"\x46" + IPV4[1:20] + bytes(4) + IPV4[20:]
IPV6 = (
    bytes.fromhex("60000000001406400000000000000000000000000000000100000000000000000000000000000002")
    + IPV4[20:]
)


def log(*packets: bytes) -> bytes:
    """Return a datagram as the kernel sends it."""
    messages = [netfilter_message(nflog.PACKET, 0, attribute(nflog.PAYLOAD, packet)) for packet in packets]
    return b"".join([*messages, netfilter_message(NLMSG_DONE, 0) * (len(packets) > 1)])


@pytest.mark.parametrize("packet", [IPV4, IPV4_OPTIONS, IPV6])
def test_the_ends_of_a_reported_packet(packet: bytes) -> None:
    prefix = bytes(15) if packet == IPV6 else bytes([10, 0, 0])
    pack = changes.FIVE_TUPLES[len(prefix) + 1].pack
    source, destination = (prefix + b"\1", 5), (prefix + b"\2", 6)
    assert nflog.decode_tuples([log(packet)]) == [pack(6, *source, *destination)]
    assert nflog.decode_tuples([log(packet)], reverse=True) == [pack(6, *destination, *source)]


WITHOUT_PORTS = [b"", IPV4[:15], IPV4[:9] + b"\1" + IPV4[10:], IPV4[:20], IPV4_OPTIONS[:24]]
PACKETS = [IPV4, IPV4_OPTIONS, IPV6, IPV4[:20] + struct.pack(">HH", 7, 8), *WITHOUT_PORTS]
PADDED = [packet.ljust(nflog.COPIED_BYTES, b"x") for packet in PACKETS]


@pytest.mark.sampled
@given(st.lists(st.lists(st.sampled_from(PACKETS + PADDED), min_size=1)))
def test_the_ends_of_several_packets(datagrams: list[list[bytes]]) -> None:
    """They are the same whether the packets are alike or not."""
    alone = [
        ends for packets in datagrams for packet in packets for ends in nflog.decode_tuples([log(packet)])
    ]
    assert sorted(nflog.decode_tuples(log(*packets) for packets in datagrams)) == sorted(alone)


@pytest.mark.parametrize("packet", WITHOUT_PORTS)
def test_a_packet_without_ports_has_no_ends(packet: bytes) -> None:
    assert nflog.decode_tuples([log(packet)]) == []


def test_the_buddies_are_a_ring() -> None:
    members = ["10.2.0.10", "10.2.0.9", "10.2.0.100"]
    buddies = {own: buddy_of(own, [each for each in members if each != own]) for own in members}
    assert buddies == {"10.2.0.9": "10.2.0.10", "10.2.0.10": "10.2.0.100", "10.2.0.100": "10.2.0.9"}
    assert buddy_of("10.2.0.9", []) is None

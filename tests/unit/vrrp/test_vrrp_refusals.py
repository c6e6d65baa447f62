"""Each kind of bad advert is refused, beside a good one that differs in nothing else."""

from dataclasses import replace
from ipaddress import IPv4Address, IPv6Address

import pytest

from keepalive_py.net import Family
from keepalive_py.vrrp.adverts.transport import AdvertWriter
from keepalive_py.vrrp.protocol.checks import AdvertReader, Packet, RefusedAdvert
from keepalive_py.vrrp.protocol.settings import Authentication, Peer, RouterSettings
from keepalive_py.wire import vrrp

SENDER, STRANGER = IPv4Address("192.0.2.1"), IPv4Address("192.0.2.9")
V2 = RouterSettings(
    name="V", family=Family.INET, virtual_router_id=51, interface="eth0", group=vrrp.GROUP_IPV4,
    addresses=(IPv4Address("192.0.2.100"),),
)  # fmt: skip
V3 = replace(V2, version=3)
IPV6 = replace(V3, family=Family.INET6, group=vrrp.GROUP_IPV6, addresses=(IPv6Address("fe80::100"),))
PASS = replace(V2, authentication=Authentication.PASS, password=b"secret")
AH = replace(PASS, authentication=Authentication.AH)
UNICAST = replace(V2, group=None, peers=(Peer(SENDER, 250, 254),), ttl=252, checks_source=True)


def packet(settings, sequence=6, **changes):
    source, start = (SENDER, 20) if settings.family is Family.INET else (IPv6Address("fe80::1"), 0)
    if settings.peers:  # they are the receiver's, and a node sends nothing to itself
        settings = replace(settings, peers=(Peer(IPv4Address("192.0.2.99"), 250, 254),))
    writer = AdvertWriter(replace(settings, **changes), source)
    ((data, _),) = writer.packets(100, sequence)
    return Packet(source, writer.destinations[0], settings.ttl or 255, data[:start], data[start:])


def flipped(settings, offset, bits):
    content = bytearray(packet(settings).content)
    content[offset] ^= bits
    return replace(packet(settings), content=bytes(content))


# The receiver, the packet, words of the reason, and the counter.
BAD = {
    "no header": (V2, replace(packet(V2), content=b"\x21\x33"), "vrrp", "packet_len_err"),
    "missing addresses": (V3, flipped(V3, 3, 2), "vrrp", "packet_len_err"),
    "too long": (
        V2,
        replace(packet(V2), content=packet(V2).content + bytes(4)),
        "too long",
        "packet_len_err",
    ),
    "TTL": (V2, replace(packet(V2), ttl=254), "TTL", "ip_ttl_err"),
    "hop limit": (IPV6, replace(packet(IPV6), ttl=64), "TTL", "ip_ttl_err"),
    "version 3": (V2, packet(V3), "version", ""),
    "version 2": (V3, packet(V2), "version", ""),
    "type": (V2, flipped(V2, 0, 3), "packet type", "invalid_type_rcvd"),
    "checksum of version 2": (V2, flipped(V2, 7, 1), "checksum", ""),
    "checksum of version 3": (V3, flipped(V3, 2, 1), "checksum", ""),
    "no pseudo header": (V3, packet(V3, checksum_without_pseudo_header=True), "checksum", ""),
    "another pseudo header": (V3, replace(packet(V3), source=STRANGER), "checksum", ""),
    "interval": (V2, packet(V2, advert_interval=2.0), "interval", "advert_interval_err"),
    "unknown authentication": (V2, flipped(V2, 4, 7), "auth type", "invalid_authtype"),
    "no password": (PASS, packet(V2), "auth", "authtype_mismatch"),
    "unexpected password": (V2, packet(PASS), "auth", "authtype_mismatch"),
    "wrong password": (PASS, packet(PASS, password=b"Secret"), "passwd", "auth_failure"),
    "longer password": (PASS, packet(PASS, password=b"secret1"), "passwd", "auth_failure"),
    "no AH": (AH, packet(PASS), "without AH", "authtype_mismatch"),
    "unexpected AH": (PASS, packet(AH), "unexpected AH", "authtype_mismatch"),
    "wrong AH key": (AH, packet(AH, 9, password=b"other"), "from", "auth_failure"),
    "changed behind AH": (AH, flipped(AH, 26, 1), "from", "auth_failure"),
    "replayed AH": (AH, packet(AH, 5), "sequence", "auth_failure"),
    "older AH": (AH, packet(AH, 4), "sequence", "auth_failure"),
    "unicast": (V2, packet(UNICAST), "Expected multicast", ""),
    "multicast": (UNICAST, packet(V2), "Expected unicast", ""),
    "no peer": (UNICAST, replace(packet(UNICAST), source=STRANGER), "not a unicast peer", ""),
    "peer too far": (UNICAST, replace(packet(UNICAST), ttl=249), "TTL", "ip_ttl_err"),
    "peer too near": (UNICAST, replace(packet(UNICAST), ttl=255), "TTL", "ip_ttl_err"),
}


@pytest.mark.parametrize("name", BAD)
def test_a_bad_advert_is_refused_and_does_not_harm_the_next(name):
    settings, bad, reason, counter = BAD[name]
    reader = AdvertReader(settings)
    assert reader.read(packet(settings, 5), 0.0).priority == 100
    with pytest.raises(RefusedAdvert, match=reason) as refused:
        reader.read(bad, 0.0)
    assert refused.value.counter == counter
    assert reader.read(packet(settings), 0.0).priority == 100

"""VRRP packets against the bytes that keepalived sends, and hypothesis for the round trip."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Address
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keepalive_py.errors import WireError
from keepalive_py.wire import vrrp
from keepalive_py.wire.vrrp import GROUP_IPV4, Advert

SOURCE = IPv4Address("10.0.0.1")
ONE = (IPv4Address("10.0.0.100"),)
TWO = (*ONE, IPv4Address("10.0.0.101"))


def advert(**changes: Any) -> Advert:
    values = {"version": 2, "virtual_router_id": 51, "priority": 100, "interval": 1, "addresses": ONE}
    return Advert(**{**values, **changes})


# Captured from keepalived 2.2.7.
@pytest.mark.parametrize(
    ("value", "destination", "packet"),
    [
        (advert(), GROUP_IPV4, "2133640100017066 0a000064 0000000000000000"),
        (advert(priority=0), GROUP_IPV4, "213300010001d466 0a000064 0000000000000000"),
        (advert(priority=150), GROUP_IPV4, "2133960100013e66 0a000064 0000000000000000"),
        (advert(addresses=()), GROUP_IPV4, "2133640000017acb 0000000000000000"),
        (
            advert(addresses=TWO, authentication=1, password=b"secret"),
            GROUP_IPV4,
            "21336402010128b4 0a000064 0a000065 7365637265740000",
        ),
        (advert(version=3, interval=100), GROUP_IPV4, "3133640100647573 0a000064"),
        (advert(version=3, interval=25), GROUP_IPV4, "31336401001975be 0a000064"),
        (advert(version=3, interval=100), IPv4Address("10.0.0.2"), "3133640100644b84 0a000064"),
    ],
)
def test_adverts_are_those_of_keepalived(value: Advert, destination: IPv4Address, packet: str) -> None:
    expected = bytes.fromhex(packet)
    pseudo = vrrp.pseudo_header(SOURCE, destination, len(expected)) if value.version == 3 else b""
    assert vrrp.encode(value, pseudo).hex(" ") == expected.hex(" ")
    assert vrrp.checksum(pseudo + expected) == 0
    decoded = vrrp.decode(expected, 4)
    assert (decoded.priority, decoded.interval, decoded.addresses) == (
        value.priority, value.interval, value.addresses,
    )  # fmt: skip
    assert decoded.password.rstrip(b"\0") == value.password
    assert vrrp.length_of(decoded, 4) == len(expected)


def test_the_authentication_header_is_that_of_keepalived() -> None:
    whole = bytes.fromhex(
        "45c0004000010000ff33d0b60a000001e0000012 700400000a00000100000001187f7b94755b2f27511e2061"
        "2133640102016e66 0a000064 0000000000000000"
    )
    packet = vrrp.encode(advert(authentication=2))
    header = vrrp.ipv4_header(
        SOURCE, GROUP_IPV4, vrrp.AH_LENGTH + len(packet), identification=1, ttl=255, protocol=51
    )
    ours = header + vrrp.authentication_header(header, packet, 1, b"secret") + packet
    assert ours[:10] + ours[12:] == whole[:10] + whole[12:]  # the kernel fills the checksum
    assert vrrp.read_authentication_header(whole[:20], whole[20:], b"secret") == (1, packet)
    with pytest.raises(WireError, match="another password"):
        vrrp.read_authentication_header(whole[:20], whole[20:], b"other")


@given(st.binary(max_size=80), st.sampled_from([4, 6]))
def test_no_packet_is_a_surprise(packet: bytes, family: int) -> None:
    try:
        decoded = vrrp.decode(packet, family)
    except WireError:
        return
    assert vrrp.length_of(decoded, family) <= len(packet)


def test_an_ipv6_advert_has_no_authentication_data() -> None:
    address = IPv6Address("fe80::1")
    packet = vrrp.encode(advert(addresses=(address,)))
    assert len(packet) == 8 + 16
    assert vrrp.decode(packet, 6).addresses == (address,)

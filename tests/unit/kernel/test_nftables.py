"""Messages of nf_tables: what is encoded comes back when decoded."""

from __future__ import annotations

import contextlib
import struct
from ipaddress import IPv4Address, IPv6Address, ip_address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keepalive_py.dataplane.fullnat import snat_table
from keepalive_py.errors import WireError
from keepalive_py.kernel.codecs import nft_objects as objects
from keepalive_py.kernel.codecs import nftables as nft
from keepalive_py.kernel.codecs.nft_frame import kind_of
from keepalive_py.kernel_resources import FULLNAT_TABLE
from keepalive_py.net import Endpoint, Family, Protocol
from keepalive_py.plan.table import ServiceKey

ports = st.integers(0, 65535)
keys = st.one_of(
    st.builds(
        lambda address, port, protocol: ServiceKey(Family.INET, protocol, Endpoint(address, port)),
        st.ip_addresses(v=4), ports, st.sampled_from(Protocol),
    ),
    st.builds(
        lambda address, port, protocol: ServiceKey(Family.INET6, protocol, Endpoint(address, port)),
        st.ip_addresses(v=6), ports, st.sampled_from(Protocol),
    ),
    st.builds(
        lambda family, mark: ServiceKey(family, fwmark=mark),
        st.sampled_from(Family), st.integers(1, 2**32 - 1),
    ),
)  # fmt: skip


def body(message: bytes) -> bytes:
    """A message without its netlink and nfnetlink heads."""
    assert struct.unpack_from("=I", message)[0] == len(message)

    return message[20:]


CODEC = objects.TableCodec(FULLNAT_TABLE)
MARKED = ServiceKey(Family.INET, fwmark=1)


def table_with(addresses) -> list[bytes]:
    _, old, new = snat_table.changed(snat_table.Contents(), {MARKED: tuple(addresses)})
    return [*CODEC.replacement(), *CODEC.changes(old, new)]


def elements_in(messages) -> objects.Elements:
    pairs = (
        pair for one in messages if one[4] == nft.NEW_ELEMENT for pair in objects.split_elements(body(one))
    )
    return {key: objects.decode_content(rest) for key, rest in pairs}


@pytest.mark.sampled
@given(keys)
def test_a_service_is_found_again_under_its_key(key: ServiceKey) -> None:
    assert kind_of(key).decode(kind_of(key).encode(key)) == key


@pytest.mark.sampled
@given(st.lists(keys, max_size=900), st.sampled_from([b"", b"1234", "pool"]), st.sampled_from(["", "rr 1"]))
def test_elements_come_back_as_they_were_sent(wanted, value, comment) -> None:
    items = {kind_of(key).encode(key): (value, comment) for key in wanted}

    messages = list(CODEC.add_elements("tcp4", items))

    assert elements_in(messages) == items
    assert all(len(one) < 65536 for one in messages)


def test_a_pool_is_named_by_its_addresses_and_their_order() -> None:
    one, two = ip_address("10.0.0.1"), ip_address("10.0.0.2")

    assert snat_table.pool_name((one, two)) == "pool4_755b55ee577a10af"
    assert snat_table.pool_name((one, two)) != snat_table.pool_name((two, one))


@pytest.mark.parametrize(
    "addresses",
    [[IPv4Address("10.0.0.1") + n for n in range(300)], [IPv6Address("fd00::1"), IPv6Address("fd00::9")]],
)
def test_a_pool_holds_every_address_once(addresses) -> None:
    elements = elements_in(table_with(addresses)[:-1])  # the last message has the service

    assert snat_table.pool_addresses(elements) == tuple(addresses)
    del elements[bytes(4)]
    assert snat_table.pool_addresses(elements) == ()


def test_a_pool_goes_with_its_last_service() -> None:
    pool, other = (IPv4Address("10.0.0.1"),), ServiceKey(Family.INET, fwmark=2)
    both, _, _ = snat_table.changed(snat_table.Contents(), {MARKED: pool, other: pool})

    one, old, new = snat_table.changed(both, {other: ()})
    assert [each[4] for each in CODEC.changes(old, new)] == [nft.DELETE_ELEMENT]
    _, old, new = snat_table.changed(one, {MARKED: ()})
    assert [each[4] for each in CODEC.changes(old, new)] == [
        nft.DELETE_ELEMENT,
        nft.DELETE_RULE,
        nft.DELETE_CHAIN,
    ]


def test_a_batch_is_framed_and_numbered() -> None:
    messages = nft.number_messages(table_with([IPv4Address(1)]), 100)

    framed = nft.batch(messages)

    kinds = []
    while framed:
        length, kind, _, sequence = struct.unpack_from("=IHHI", framed)
        kinds.append((kind & 0xFF, sequence))
        framed = framed[length:]
    assert kinds[0][0] == nft.BATCH_BEGIN
    assert kinds[-1][0] == nft.BATCH_END
    assert [sequence for _, sequence in kinds[1:-1]] == list(range(100, 100 + len(messages)))


@pytest.mark.sampled
@given(st.binary(max_size=200))
def test_any_bytes_decode_or_are_refused_as_broken(raw: bytes) -> None:
    for decode in (nft.SET.read, objects.decode_content, objects.decode_counter):
        with contextlib.suppress(WireError):
            decode(raw)


def test_news_of_our_table_are_known_by_its_name() -> None:
    """Every message about a table, and about what is in it, begins with the table's name."""
    assert all(nft.is_ours(body(message), FULLNAT_TABLE) for message in table_with([IPv4Address(1)]))
    assert not nft.is_ours(body(CODEC.creation()), "keepalive_xy")
    assert not nft.is_ours(b"", FULLNAT_TABLE)


@pytest.mark.sampled
@given(st.binary(max_size=60))
def test_any_bytes_may_be_news(raw: bytes) -> None:
    nft.is_ours(raw, FULLNAT_TABLE)

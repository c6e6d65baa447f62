"""DNS messages: property tests, and bytes known to be right."""

from __future__ import annotations

import contextlib

import pytest
from dns_server import Header, decode_query, encode_header
from hypothesis import given
from hypothesis import strategies as st

from keepalive_py.errors import WireError
from keepalive_py.wire.dns import (
    Query,
    Rcode,
    RecordType,
    encode_query,
    response_code,
)

U16 = st.integers(0, 0xFFFF)
LABELS = st.text("abcdefghijklmnopqrstuvwxyz0123456789-_", min_size=1, max_size=63)
NAMES = st.lists(LABELS, max_size=3).map(lambda labels: ".".join(labels) + ".")
QUERIES = st.builds(Query, identifier=U16, name=NAMES, type=st.sampled_from(RecordType))
HEADERS = st.builds(
    Header, identifier=U16, is_response=st.booleans(), rcode=st.integers(0, 15), truncated=st.booleans()
)


@pytest.mark.sampled
@given(QUERIES)
def test_a_query_reads_back(query: Query) -> None:
    assert decode_query(encode_query(query)) == query


@pytest.mark.sampled
@given(HEADERS)
def test_a_header_reads_back(header: Header) -> None:
    message, identifier = encode_header(header), header.identifier.to_bytes(2)

    assert response_code(message, identifier) == (header.rcode if header.is_response else None)
    assert response_code(message, (header.identifier ^ 1).to_bytes(2)) is None


@given(st.binary(max_size=80))
def test_any_bytes_are_a_header_or_none(message: bytes) -> None:
    assert (response_code(message, message[:2]) is None) == (len(message) < 12 or message[2] < 0x80)


@given(st.binary(max_size=80))
def test_any_bytes_are_a_query_or_a_wire_error(message: bytes) -> None:
    with contextlib.suppress(WireError):
        decode_query(message)


def test_the_root_query_byte_by_byte() -> None:
    query = Query(0xBEEF, ".", RecordType.SOA)
    assert encode_query(query) == bytes.fromhex("beef 0100 0001 0000 0000 0000 00 0006 0001")


def test_the_last_dot_changes_nothing() -> None:
    with_dot = encode_query(Query(1, "example.org.", RecordType.AAAA))
    assert with_dot == encode_query(Query(1, "example.org", RecordType.AAAA))
    assert b"\x07example\x03org\x00\x00\x1c\x00\x01" in with_dot


@pytest.mark.parametrize("name", [".a", "a..b", "..", "x" * 64, ".".join(["x" * 63] * 4)])
def test_invalid_names_are_refused(name: str) -> None:
    with pytest.raises(WireError):
        encode_query(Query(1, name, RecordType.A))


def test_a_real_nxdomain_answer() -> None:
    answer = bytes.fromhex("1d2a8183000100000001000003666f6f0000010001")
    assert response_code(answer, b"\x1d\x2a") == Rcode.NXDOMAIN

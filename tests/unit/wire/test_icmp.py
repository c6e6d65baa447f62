"""ICMP echo: property tests, and bytes known to be right."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keepalive_py.net import Family
from keepalive_py.wire.icmp import (
    HEADER,
    REPLY,
    Echo,
    checksum,
    echo_encoder,
    parse_echo,
)

U16 = st.integers(0, 0xFFFF)
ECHOES = st.builds(Echo, identifier=U16, sequence=U16, payload=st.binary(max_size=200))
FAMILIES = st.sampled_from(Family)


def encode_echo(family, echo):
    return echo_encoder(family, echo.identifier, echo.payload)(echo.sequence)


@pytest.mark.sampled
@given(FAMILIES, ECHOES)
def test_a_request_reads_back_as_what_was_asked(family: Family, echo: Echo) -> None:
    assert parse_echo(family, encode_echo(family, echo)) == echo


@pytest.mark.sampled
@given(ECHOES)
def test_the_checksum_of_a_whole_v4_message_is_zero(echo: Echo) -> None:
    assert checksum(encode_echo(Family.INET, echo)) == 0


@pytest.mark.sampled
@given(FAMILIES, st.binary(max_size=64))
def test_any_bytes_parse_without_an_exception(family: Family, packet: bytes) -> None:
    assert isinstance(parse_echo(family, packet), Echo | None)


def test_a_v4_request_byte_by_byte() -> None:
    # 0800 + 1234 + 0001 + 6161 + 6161 = dcf7, its complement is 2308
    assert encode_echo(Family.INET, Echo(0x1234, 1, b"aaaa")).hex() == "0800230812340001" + "61616161"


@pytest.mark.parametrize("family", list(Family))
def test_a_reply_is_not_taken_for_a_request(family: Family) -> None:
    assert parse_echo(family, HEADER.pack(REPLY[family], 0, 0, 7, 9) + b"payload") is None

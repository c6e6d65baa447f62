import contextlib
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keepalive_py.errors import WireError
from keepalive_py.wire import agentx
from keepalive_py.wire.agentx import Header, Payload, Pdu, Range, Type, Variable

words = st.integers(0, 2**32 - 1)
oids = st.lists(words, max_size=12).map(tuple)
VALUES = {
    Type.INTEGER: st.integers(-(2**31), 2**31 - 1),
    Type.COUNTER64: st.integers(0, 2**64 - 1),
    Type.OID: oids,
    **dict.fromkeys((Type.COUNTER32, Type.GAUGE, Type.TIME_TICKS), words),
    **dict.fromkeys(agentx.STRINGS, st.binary(max_size=9)),
    **dict.fromkeys(agentx.EMPTY, st.none()),
}
variables = st.one_of(st.builds(Variable, oids, st.just(kind), value) for kind, value in VALUES.items())


@pytest.mark.sampled
@given(st.lists(variables, max_size=4), words, words, words)
def test_a_response_is_decoded_unchanged(sent, session, transaction, packet):
    data = agentx.response(Header(Pdu.GET, 0, session, transaction, packet), sent, 10, 2)

    header = agentx.decode_header(data[:20])
    payload = Payload(header, data[20:])

    assert header == (Pdu.RESPONSE, agentx.NETWORK_ORDER, session, transaction, packet, len(data) - 20)
    assert (payload.numbers("IHH"), payload.variables()) == ((0, 10, 2), sent)


@pytest.mark.sampled
@given(st.lists(variables, min_size=1, max_size=3), st.integers(0), st.binary(max_size=6), st.booleans())
def test_damaged_bytes_give_values_or_a_wire_error(sent, place, damage, is_big):
    data = agentx.encode_variables(sent)
    place %= len(data)
    data = data[:place] + damage + data[place + 4 :]
    for read in (Payload.variables, Payload.ranges):
        with contextlib.suppress(WireError):
            assert isinstance(read(Payload(Header(0, is_big * agentx.NETWORK_ORDER), data)), list)
    with contextlib.suppress(WireError):
        assert agentx.decode_header(b"\1" + data[:19]).length <= agentx.MAX_PAYLOAD


def test_the_other_byte_order_and_a_prefix_are_read():
    data = struct.pack("<BBBx2I4x", 2, 4, 1, 1, 9586)

    assert Payload(Header(Pdu.GET_NEXT, 0), data).ranges() == [Range((1, 3, 6, 1, 4, 1, 9586), True, ())]


def test_counters_wrap_around_and_gauges_stop():
    data = agentx.encode_variables(Variable((), kind, 2**32 + 5) for kind in (Type.COUNTER32, Type.GAUGE))

    assert [each.value for each in Payload(Header(0), data).variables()] == [5, 2**32 - 1]

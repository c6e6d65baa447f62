"""One record for each connection, in whichever order its reports come. tests/traffic has the real kernel."""

import pytest

from keepalive_py.kernel.codecs.conntrack import ASSURED, SEEN_REPLY, TCP_STATES
from keepalive_py.kernel.codecs.conntrack_changes import FIVE_TUPLES, RECORDS
from keepalive_py.kernel.codecs.conntrack_usage import Usage
from keepalive_py.kernel.codecs.nflog import Segment
from keepalive_py.sessions.log.endings import LOGGED_TIME, PACKET_NUMBER_MODULUS, SECOND, Endings, ExpiringMap
from keepalive_py.sessions.log.summary import Summary
from keepalive_py.wire.tcp import FIN

CLIENT, VIRTUAL, LOCAL, SERVER = (bytes([10, 0, 0, number]) for number in range(1, 5))
NOW = 1000 * SECOND


def entry(state, *, start=NOW - SECOND, stop=0, status=SEEN_REPLY | ASSURED, protocol=6, server=SERVER):
    ends = (CLIENT, 4000, VIRTUAL, 80, LOCAL, 5000, server, 80)
    return Usage(RECORDS[4].pack(protocol, *ends, TCP_STATES.index(state)), status, 0, 0, 1, 1, start, stop)


def fin(number, time=NOW):
    return Segment(FIVE_TUPLES[4].pack(6, SERVER, 80, LOCAL, 5000), FIN, number, time)


def words(ended):
    return [connection.session.state for connection in ended]


@pytest.mark.parametrize("last_state", ["TIME_WAIT", "FIN_WAIT"])
def test_a_repeated_fin_and_the_end_of_the_entry_add_nothing(last_state):
    endings = Endings()
    (first,) = endings.update([fin(0)], [entry("FIN_WAIT")], [], NOW)
    assert (first.session.state, first.duration) == ("server_closed", 1)
    assert not endings.update([fin(1)], [entry("FIN_WAIT")], [], NOW + SECOND)
    assert not endings.update([], [], [entry(last_state, stop=NOW + 180 * SECOND)], NOW + 180 * SECOND)
    assert not endings.missed


@pytest.mark.parametrize("time", [NOW, 0], ids=["with the packet's time", "without"])
def test_an_entry_that_was_replaced_before_its_packet_was_read(time):
    endings, newer = Endings(), entry("ESTABLISHED", start=NOW + SECOND)
    assert not endings.update([], [], [entry("TIME_WAIT", stop=NOW + SECOND)], NOW + SECOND)
    (old,) = endings.update([fin(0, time)], [newer], [], NOW + SECOND)
    (new,) = endings.update([fin(1, time and NOW + 2 * SECOND)], [newer], [], NOW + 2 * SECOND)
    assert (old.start, new.start, endings.missed) == (NOW - SECOND, NOW + SECOND, 0)


def test_an_entry_that_goes_right_after_it_was_read():
    ended = Endings().update([fin(0), fin(1)], [entry("CLOSE")], [entry("CLOSE", stop=NOW + 1)], NOW)
    assert words(ended) == ["server_closed"]


@pytest.mark.parametrize(
    ("removed", "expected"),
    [
        (entry("SYN_SENT", status=0), ["unanswered"]),
        (entry("CLOSE", status=0), ["refused"]),
        (entry("SYN_RECV", status=SEEN_REPLY), ["unfinished"]),
        (entry("ESTABLISHED"), ["timeout"]),
        (entry("CLOSE_WAIT"), ["timeout"]),
        (entry("NONE", protocol=17, status=SEEN_REPLY), ["timeout"]),
        (entry("ESTABLISHED")._replace(sender=7), ["deleted"]),
        (entry("ESTABLISHED", server=VIRTUAL), []),
    ],
)
def test_entries_that_go_without_a_closing_packet(removed, expected):
    assert words(Endings().update([], [], [removed], NOW)) == expected


def test_lost_packets_and_entries_are_counted_also_when_the_numbers_begin_again():
    endings = Endings()
    endings.update([fin(PACKET_NUMBER_MODULUS - 1)], [entry("CLOSE")], [], NOW)
    assert endings.missed == PACKET_NUMBER_MODULUS - 1
    endings.missed = 0
    endings.update([fin(2)], [], [], NOW)
    assert endings.missed == 3


def test_what_the_kernel_never_removes_is_forgotten():
    recent = ExpiringMap(LOGGED_TIME)
    recent.age(NOW)
    recent.put("key", True)
    recent.age(NOW + LOGGED_TIME)
    assert recent.get("key")
    recent.age(NOW + 2 * LOGGED_TIME)
    assert recent.get("key") is None


def test_a_timeout_is_no_duration_of_its_server():
    summary, endings = Summary(), Endings()
    closed = endings.update([fin(0)], [entry("FIN_WAIT")], [], NOW)
    expired = endings.update([], [], [entry("SYN_SENT", start=SECOND, status=0)], NOW)
    for connection in (*closed, *expired):
        summary.add(connection, "shop")
    (row,) = summary.rows()
    assert (row.connections, row.failed, row.median, row.slowest) == (2, 1, 1, 1)

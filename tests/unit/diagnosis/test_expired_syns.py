"""An unanswered SYN whose entry has expired early stays in the samples."""

from keepalive_py.diagnosis.expired_syns import MEMORY_TIME, MIN_EXPIRED, ExpiredSyns
from keepalive_py.diagnosis.handshake_counts import STEADY_PART
from keepalive_py.sessions.model import Session


def entry(server, state="SYN_SENT", timeout=0, port=1):
    return Session(6, b"clnt", port, b"virt", 80, b"", 0, server, 80, state, timeout)


def entries(server, count=MIN_EXPIRED, **values):
    return [entry(server, port=port, **values) for port in range(count)]


def test_they_stay_beside_the_connections_with_the_next_server_for_a_limited_time():
    syns = ExpiredSyns()
    silent = entries(b"dead")
    served = entries(b"good", state="ESTABLISHED", timeout=900)
    assert syns.add_to(silent, 0) == silent
    assert syns.add_to(served, 1) == served + silent
    assert syns.add_to([], MEMORY_TIME - 1) == silent
    assert syns.add_to([], MEMORY_TIME) == []


def test_a_few_lost_syns_of_each_server_prove_nothing():
    syns = ExpiredSyns()
    syns.add_to(entries(b"one.", MIN_EXPIRED - 1) + entries(b"two.", MIN_EXPIRED - 1), 0)
    assert syns.add_to([], 1) == []


def test_a_later_handshake_clears_its_server_and_an_earlier_one_does_not():
    syns = ExpiredSyns()
    earlier, later = (entry(b"slow", "ESTABLISHED", 900, port) for port in (100, 101))
    syns.add_to([earlier, *entries(b"slow")], 0)
    assert syns.add_to([earlier], 1) == [earlier, *entries(b"slow")]
    assert syns.add_to([earlier, later], 2) == [earlier, later]


def test_entries_that_were_answered_are_forgotten():
    syns = ExpiredSyns()
    syns.add_to(entries(b"good"), 0)
    syns.add_to(entries(b"good", state="SYN_RECV", timeout=60), 1)
    assert syns.add_to([], 2) == []


def test_entries_with_the_usual_timeout_are_not_prolonged():
    syns = ExpiredSyns()
    for now, left in enumerate((3, 2, 1, 0)):
        syns.add_to(entries(b"dead", timeout=left), now)
    assert syns.add_to([], 4) == []


def test_entries_that_can_drift_out_of_a_full_sample_prove_nothing():
    syns = ExpiredSyns()
    syns.add_to(entries(b"good", STEADY_PART, state="ESTABLISHED", timeout=900) + entries(b"last"), 0)
    assert syns.add_to([], 1) == []


def test_the_entries_of_a_server_that_has_left_are_forgotten():
    syns = ExpiredSyns()
    syns.add_to(entries(b"left") + entries(b"dead"), 0)
    syns.keep_only(lambda session: session.server != b"left")
    assert syns.add_to([], 1) == entries(b"dead")

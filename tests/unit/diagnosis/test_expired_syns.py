"""An unanswered SYN whose entry has expired early stays in the samples."""

from keepalive_py.diagnosis.expired_syns import MEMORY_TIME, ExpiredSyns
from keepalive_py.diagnosis.handshake_counts import STEADY_PART
from keepalive_py.sessions.model import Session


def entry(server, state="SYN_SENT", timeout=0, port=1):
    return Session(6, b"clnt", port, b"virt", 80, b"", 0, server, 80, state, timeout)


def test_it_stays_beside_the_connection_with_the_next_server_for_a_limited_time():
    syns = ExpiredSyns()
    silent = entry(b"dead")
    served = entry(b"good", "ESTABLISHED", 900)
    assert syns.add_to([silent], 0) == [silent]
    assert syns.add_to([served], 1) == [served, silent]
    assert syns.add_to([], MEMORY_TIME - 1) == [silent]
    assert syns.add_to([], MEMORY_TIME) == []


def test_an_entry_that_was_answered_is_forgotten():
    syns = ExpiredSyns()
    syns.add_to([entry(b"good")], 0)
    syns.add_to([entry(b"good", "TIME_WAIT", 60)], 1)
    assert syns.add_to([], 2) == []


def test_an_entry_with_the_usual_timeout_is_not_prolonged():
    syns = ExpiredSyns()
    for now, left in enumerate((3, 2, 1, 0)):
        syns.add_to([entry(b"dead", timeout=left)], now)
    assert syns.add_to([], 4) == []


def test_an_entry_that_can_drift_out_of_a_full_sample_proves_nothing():
    syns = ExpiredSyns()
    others = [entry(b"good", "ESTABLISHED", 900, port) for port in range(STEADY_PART)]
    syns.add_to([*others, entry(b"last")], 0)
    assert syns.add_to([], 1) == []


def test_the_entries_of_a_server_that_has_left_are_forgotten():
    syns = ExpiredSyns()
    syns.add_to([entry(b"left"), entry(b"dead")], 0)
    syns.keep_only(lambda session: session.server != b"left")
    assert syns.add_to([], 1) == [entry(b"dead")]

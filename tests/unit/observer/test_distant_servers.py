"""A server is suspected by its own round trip."""

import pytest
from test_detector_limits import SILENT, Node, probed

from keepalive_py.health.verdict import PASSED


def measured(*round_trips):
    node = Node()
    for took in round_trips:
        node.result(node.targets[0], PASSED, took=took)
    return node


def first_probe_after(node, limit=2):
    """Return the seconds after a client's SYN at which its server is probed, and that probe."""
    for poll in range(round(limit / 0.05)):
        if probes := node.poll(node.targets[0], after=0.05, age=0.05 * poll).probes:
            return round(0.05 * poll, 2), probes[0]
    raise AssertionError("no probe")


@pytest.mark.parametrize(
    ("round_trips", "seconds"),
    [
        ((), 0.05),
        ((0.001,) * 3, 0.05),
        ((0.11,) * 3, 0.15),
        ((0.3, 0.31, 0.35), 0.45),
        ((0.11, 0.11, 0.9), 0.3),
        ((0.9,), 0.05),  # one measurement may be that of a stall
        ((0.001, 0.9, 0.9), 0.05),
        ((0.001, 0.3, 0.3, 0.3), 0.4),  # it has moved away
    ],
)
def test_the_wait_after_which_a_server_is_probed(round_trips, seconds):
    assert first_probe_after(measured(*round_trips))[0] == seconds


def test_a_server_that_answers_at_its_usual_speed_is_not_probed_although_clients_always_wait():
    node = measured(0.12, 0.12, 0.12)
    for _ in range(100):
        node.serve(node.targets[0], ago=0.07)
        assert node.poll(node.targets[0], after=0.05).probes == []


def test_a_refusal_is_examined_at_once_however_distant_the_server():
    node = measured(0.7, 0.7, 0.7)
    dead = node.targets[0]
    assert node.detector.has_distant([dead], node.now)
    assert not node.detector.has_distant([node.targets[1]], node.now)
    node.poll(dead)
    (probe,) = node.call(node.detector.on_poll, {dead: 0.05}, {dead}, after=0.05).probes
    assert probe.grace == 0.7


def test_the_first_probe_of_a_very_distant_server_waits_for_its_answer():
    _, probe = first_probe_after(measured(0.3, 0.3, 0.3))
    assert probe.seconds / 2 + probe.grace == pytest.approx(0.3)


def test_the_round_trip_is_measured_again_after_two_minutes():
    node = measured(0.3, 0.3, 0.3)
    node.now += 120
    assert first_probe_after(node)[0] == 0.05


def test_the_longer_wait_does_not_delay_the_ejection_of_a_silent_server():
    def until_others_are_probed(node):
        waited, probe = first_probe_after(node)
        assert probed(node.result(probe.target, SILENT).probes) == [node.targets[1]]
        return waited + probe.seconds + probe.grace

    assert until_others_are_probed(measured(0.11, 0.11, 0.11)) <= until_others_are_probed(measured(0.11))

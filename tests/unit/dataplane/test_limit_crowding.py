"""For how long a service is crowded, so that its closed connections count."""

import pytest

from keepalive_py.dataplane.limits.crowding import Crowding

SERVICE = 7
AUDIT_INTERVAL = 0.5  # s


@pytest.mark.parametrize(
    ("shares", "seconds"),
    [
        pytest.param([0.85] * 20, 0, id="never full"),
        pytest.param([1.0] + [0.5] * 20, 2, id="calm after a peak"),
        pytest.param([1.0] + [0.85] * 20, 5, id="busy after a peak"),
        pytest.param([1.0, 0.3, 0.6, 0.85, 0.4] * 4, 10, id="swinging"),
    ],
)
def test_the_time_for_which_a_service_is_crowded(shares, seconds):
    crowding = Crowding()
    verdicts = [crowding.update({SERVICE: share}, turn * AUDIT_INTERVAL) for turn, share in enumerate(shares)]
    assert verdicts.count({SERVICE}) * AUDIT_INTERVAL == seconds


def test_places_without_connections_leave_no_verdict_behind():
    crowding = Crowding()
    assert crowding.update({SERVICE: 1.0}, 0) == {SERVICE}
    crowding.forget(SERVICE)
    assert not crowding.update({SERVICE: 0.85}, AUDIT_INTERVAL)

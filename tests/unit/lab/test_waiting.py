import pytest

from keepalive_py.lab.waiting import LabError, equal


def test_the_error_of_the_first_probe_is_passed_on():
    def probe():
        raise LabError("no daemon")

    with pytest.raises(LabError, match="no daemon"):
        equal(probe, 1, within=1, what="the status")

from types import SimpleNamespace

import pytest

from keepalive_py.daemon.mibs.check_objects import SERVERS, SERVICES

COUNTERS = {"connections": 2**32 + 1, "packets_out": 2, "bytes_in": 3, "byte_rate_out": 5 * 2**32 + 4}


@pytest.mark.parametrize(
    ("columns", "numbers"),
    [(SERVICES, (27, 38, 29, 40, 30, 49, 50)), (SERVERS, (14, 27, 19, 29, 20, 38, 39))],
)
def test_counters_are_in_their_columns_and_absent_if_unknown(columns, numbers):
    def read(counters):
        return [columns[number][1](SimpleNamespace(counters=counters)) for number in numbers]

    assert read(COUNTERS) == [1, 2**32 + 1, 2, 2, 3, 4, 5]
    assert set(read({})) == {0}
    assert set(read(None)) == {None}

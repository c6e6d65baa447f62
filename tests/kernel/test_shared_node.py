"""An overload of one service costs the others no more than on the plain kernel: a few histories of
`lab.shared_node`."""

import pytest
from lab.shared_node import below_limits
from lab.shared_node.history import generate
from lab.shared_node.limits import play_with_limits
from lab.shared_node.properties import compare
from releases.installation import Installation

pytestmark = pytest.mark.real_clock  # floods

STRAY_DATAGRAMS, UNFINISHED_HANDSHAKES, UDP_FLOWS = map(generate, (13, 14, 16))


@pytest.mark.release(only=["nftables*"])  # CI has other cases
@pytest.mark.parametrize(
    ("dataplane", "histories"),
    [("nftables", [STRAY_DATAGRAMS, UNFINISHED_HANDSHAKES]), ("ipvs", [UDP_FLOWS])],
    ids=["nftables", "ipvs"],
)
def test_no_quiet_service_loses_more_than_on_the_plain_kernel(tmp_path, dataplane, histories):
    for comparison in compare(histories, tmp_path, dataplane):
        assert comparison.has_filled_the_table
        assert not comparison.worse_services, str(comparison)
        assert not comparison.ours.broken, str(comparison)
        if comparison.history.noisy is None:
            assert comparison.ours.deleted_entries == 0
        else:
            assert comparison.ours.deleted_entries > 0


@pytest.mark.release  # CI has this with nftables
def test_a_limit_holds_the_noisy_service_and_the_quiet_ones_lose_nothing(tmp_path):
    result = play_with_limits(generate(3), tmp_path, "ipvs")
    assert result.history.overload == "lasting clients"
    assert result.is_good, str(result)


@pytest.mark.release  # a sample of a long run
def test_the_comparison_notices_a_release_that_ends_idle_connections(tmp_path):
    program = Installation(tmp_path / "release", "349945e").bin / "keepalive-py"
    (comparison,) = compare([STRAY_DATAGRAMS], tmp_path, "nftables", program=str(program))
    assert {"database", "report"} <= set(comparison.worse_services)


@pytest.mark.release  # CI has this with nftables
def test_a_service_below_its_limits_loses_no_more_than_without_them(tmp_path):
    for result in below_limits.compare(list(map(below_limits.generate, (0, 1, 4))), tmp_path, "ipvs"):
        assert result.is_good, str(result)


@pytest.mark.release  # a sample of a long run
def test_the_comparison_notices_a_release_whose_limits_turn_good_clients_away(tmp_path):
    program = Installation(tmp_path / "release", "6e4e183").bin / "keepalive-py"
    (result,) = below_limits.compare([below_limits.generate(5)], tmp_path, "nftables", str(program))
    assert not result.is_good

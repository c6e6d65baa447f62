"""IPVS does not show whether a server has answered a SYN. The alert must tell its fault from a flood."""

import pytest
from lab.announcements.histories import generate
from lab.announcements.properties import play

pytestmark = [
    pytest.mark.release,  # takes 40 s for each case; CI has others of the kind
    pytest.mark.real_clock,  # floods
]


def test_a_server_without_its_route_back_pages_and_a_flood_does_not():
    record = play(generate(4).without_steps("no_route_back", "flood"), dataplane="ipvs")
    assert record.violations == []
    assert any("ServerFailsClients" in check for check in record.counts), record.counts

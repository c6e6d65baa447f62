"""Whether a connection that the doctor saw fail concerns the service."""

from ipaddress import ip_address

import pytest

from keepalive_py.config.model import Forwarding
from keepalive_py.diagnosis.evidence import Evidence
from keepalive_py.diagnosis.report import Step, failed
from keepalive_py.diagnosis.services import Server
from keepalive_py.diagnosis.trace_checks import Sighting
from keepalive_py.net import Endpoint
from keepalive_py.problem import Problem

SERVED, OTHER = map(ip_address, ("198.51.100.1", "198.51.100.2"))
WORKING, LOST = (Server(Endpoint(ip_address(f"10.3.0.{n}"), 80), Forwarding.NAT) for n in (1, 2))


@pytest.mark.parametrize(
    ("client", "server", "fails"),
    [
        pytest.param(OTHER, LOST, True, id="one lost server among working ones"),
        pytest.param(OTHER, WORKING, False, id="a client that is shut out of a working server"),
        pytest.param(OTHER, None, False, id="a client that is shut out before a server is chosen"),
        pytest.param(SERVED, WORKING, True, id="a client that is served otherwise"),
    ],
)
def test_a_dropped_connection_beside_one_that_works(client, server, fails):
    failure = failed(Step.FIREWALL, Problem("firewall_drop", "a rule drops the packet"))
    dropped = Sighting(client, server, False, [], failure, is_located=True)
    assert Evidence(sightings=[dropped]).fails(dropped)
    assert Evidence(sightings=[dropped, Sighting(SERVED, WORKING, True, [])]).fails(dropped) == fails

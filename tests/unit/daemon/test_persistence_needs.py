"""IPVS ends persistence at weight 0 for all services or for none."""

import pytest
from strategies import loaded

from keepalive_py.daemon.balancer.flow_expiry import _PersistenceNeeds
from keepalive_py.health.decision import Decision
from keepalive_py.health.lifecycle import start

SERVICE = "virtual_server 192.0.2.1 %d {\nprotocol TCP\n%s\nreal_server 10.0.0.1 80 {\n}\n}\n"
DRAINED = Decision([0], ends_persistence=True, keeps_persistence=True, has_idle_server=True)
AT_WEIGHT_ZERO = Decision([0], keeps_persistence=True)


@pytest.mark.parametrize("has_neighbour", [False, True])
def test_the_substitute_of_sh_moves_no_clients_of_another_service(has_neighbour):
    text = SERVICE % (80, "lb_algo sh") + SERVICE % (81, "persistence_timeout 60")
    (hashed, persistent), _ = start(loaded(text).config, 0.0)
    needs = _PersistenceNeeds()
    needs.record(hashed, DRAINED, gains_persistence=True)
    if has_neighbour:
        needs.record(persistent, AT_WEIGHT_ZERO, gains_persistence=False)
    assert needs.needs_sysctl() is not has_neighbour

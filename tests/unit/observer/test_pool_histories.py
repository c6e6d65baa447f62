"""The pure judge in seeded histories. `python -m lab.pool_histories` plays more, also with real packets."""

import pytest
from lab.pool_histories import simulated
from lab.pool_histories.__main__ import compare
from lab.pool_histories.history import Fault, History, generate


@pytest.mark.parametrize("seed", range(15))
def test_no_more_connections_fail_with_redispatch_in_any_order(seed):
    off, *on = compare(simulated.play, generate(seed))
    assert max(on) <= off


@pytest.mark.parametrize("kind", ["crash", "silent"])
@pytest.mark.parametrize(("dead", "count"), [(2, 3), (8, 20), (19, 20)])
def test_a_rack_costs_no_connection(kind, dead, count):
    history = History(tuple(range(count)), 5, 15, (Fault(6, 9, kind, tuple(range(dead))),))
    off, *on = compare(simulated.play, history)
    assert on == [0, 0]
    assert off > 0


def test_clients_alone_eject_half_of_a_pool_at_most():
    history = History((0, 1, 2, 3), 400, 5, (Fault(3, 99, "bars", (0, 1, 2)),))
    simulation, ejected = simulated.Simulation(history, "redispatch"), []
    simulation.later(5, lambda: ejected.append(simulation.service.ejected))
    simulation.play()
    assert ejected == [2]

"""The detector in seeded histories. `python -m lab.pool_histories` plays more, also with real packets."""

import pytest
from lab.pool_histories import simulated
from lab.pool_histories.__main__ import compare, is_worse
from lab.pool_histories.history import Fault, History, generate


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(15))
def test_no_more_connections_fail_with_redispatch_in_any_order(seed):
    off, on = compare(simulated.play, generate(seed))
    assert not is_worse(off, on)


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["crash", "silent"])
@pytest.mark.parametrize(("dead", "count"), [(2, 3), (8, 20), (19, 20)])
def test_a_rack_costs_no_connection(kind, dead, count):
    history = History(tuple(range(count)), 5, 15, (Fault(6, 9, kind, tuple(range(dead))),))
    off, on = compare(simulated.play, history)
    assert on == [0, 0]
    assert min(off) > 0


@pytest.mark.sampled
@pytest.mark.parametrize("seed", [509, 1169, 1809])
def test_nor_do_more_fail_in_a_pool_without_spare_capacity(seed):
    off, on = compare(simulated.play, generate(seed))
    assert not is_worse(off, on)


@pytest.mark.slow
def test_reloads_during_three_faults_of_such_a_pool():
    """In reverse order a second fault meets the last SYN of moved clients, which is a limit of the manual."""
    assert simulated.play(generate(253), "redispatch") < simulated.play(generate(253), "")


@pytest.mark.parametrize("lasts", [2, 3], ids=["ends during the check", "outlasts the check"])
def test_a_check_does_not_keep_a_recovered_server_from_an_overloaded_pool(lasts):
    faults = Fault(3.3, lasts, "silent", (0,)), Fault(8.5, 1.8, "stall", (1,))
    off, on = compare(simulated.play, History((0, 1), 100, 15, faults, capacity=71, seed=1072))
    assert max(on) < min(off)


def test_a_reload_does_not_begin_an_examination_anew():
    def is_out_after(seconds, reloads):
        history = History((0, 1), 100, 2, (Fault(1, 9, "silent", (0,)),), reloads=reloads)
        simulation, ejected = simulated.Simulation(history, "redispatch"), []
        simulation.later(seconds, lambda: ejected.append(simulation.service.ejected))
        simulation.play()
        return ejected == [1]

    assert not is_out_after(1.5, ())
    assert is_out_after(1.75, (1.5,))


def test_clients_alone_eject_half_of_a_pool_at_most():
    history = History((0, 1, 2, 3), 400, 5, (Fault(3, 99, "bars", (0, 1, 2)),))
    simulation, ejected = simulated.Simulation(history, "redispatch"), []
    simulation.later(5, lambda: ejected.append(simulation.service.ejected))
    simulation.play()
    assert ejected == [2]

"""Schedulers as tables of slots."""

from collections import Counter
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keepalive_py.plan.schedule import MAX_ROUND, maglev, round_of, spread


def weights(most):
    return st.lists(st.integers(1, most), min_size=1, max_size=10).map(tuple)


@pytest.mark.sampled
@given(weights(100))
def test_a_round_has_exactly_the_shares_of_the_weights(given_weights):
    turns = round_of(given_weights)
    for server, weight in enumerate(given_weights):
        assert turns.count(server) * sum(given_weights) == weight * len(turns)


@pytest.mark.sampled
@given(weights(2**31 - 1))
def test_fine_weights_are_rounded_and_no_server_is_left_out(given_weights):
    turns = round_of(given_weights)
    assert len(turns) <= MAX_ROUND
    assert set(turns) == set(range(len(given_weights)))
    for server, weight in enumerate(given_weights):
        assert abs(turns.count(server) / len(turns) - weight / sum(given_weights)) < 0.01


def test_heavy_servers_alternate():
    assert round_of((100, 101))[:6] == (1, 0, 1, 0, 1, 0)


@pytest.mark.sampled
@given(st.integers(1, 64), st.integers(0, 200))
def test_the_slot_after_an_empty_one_has_a_server(length, more):
    turns, size = tuple(range(length)), length + more
    slots, servers = zip(*spread(turns, size), strict=True)
    assert servers == turns * (size // length)
    assert {after - before for before, after in pairwise((*slots, size + slots[0]))} <= {1, 2}


def table(**servers):
    names = list(servers)
    slots = maglev(tuple(map(str.encode, names)), tuple(servers.values()), 1021)
    return {slot: names[server] for slot, server in slots}


def test_maglev_follows_the_weights_in_any_order():
    assert table(a=1, b=1, c=2) == table(c=2, b=1, a=1)
    assert Counter(table(a=1, b=1, c=2).values()) == {"a": 256, "b": 255, "c": 510}


def test_few_slots_of_others_move_when_a_server_leaves():
    before, after = table(**dict.fromkeys("abcde", 1)), table(**dict.fromkeys("abde", 1))
    assert sum(after[slot] != server for slot, server in before.items() if server != "c") <= 1021 // 50

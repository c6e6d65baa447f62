"""Some histories of the simulation, and that it notices when a safeguard is missing."""

import pytest
from lab.cluster_simulation import simulate

from keepalive_py.cluster import maintenance, mutation_log, registrations
from keepalive_py.cluster.decisions import mutations, turns
from keepalive_py.pools import expiries


@pytest.mark.release(but=["[0-4]"])  # CI has other cases
@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(60))
def test_no_history_has_a_violation(seed):
    assert not simulate(seed).violations


def test_a_seed_repeats_its_history():
    assert simulate(3).trace == simulate(3).trace


def remove_all_expired(patch):
    def settle(before, health, size, limit, now):
        return expiries.settle(before, health, size, expiries.Limit(100, 0), now)

    patch.setattr(registrations, "settle", settle)


def identify_versions_by_the_counter_of_etcd(patch):
    parse, next_version = mutation_log.MutationLog._parse, turns.next_version
    patch.setattr(
        mutation_log.MutationLog,
        "_parse",
        lambda *a: [each for each in parse(*a) if each[0] != "configuration"],
    )
    patch.setattr(turns, "next_version", lambda newest, _, draft: next_version(newest, [], draft))
    patch.setattr(turns.Identity, "matches", lambda self, other: self.number >= other.number)


def believe_a_restored_etcd(patch):
    patch.setattr(mutation_log, "decide", lambda _, *rest: mutations.decide(None, *rest))


def ignore_the_holder(patch):
    patch.setattr(maintenance, "may_acquire", lambda *_: True)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("undo", "invariant"),
    [
        (remove_all_expired, "pool:"),
        (identify_versions_by_the_counter_of_etcd, "version:"),
        (believe_a_restored_etcd, "order:"),
        (ignore_the_holder, "maintenance:"),
    ],
)
def test_a_missing_safeguard_is_found(undo, invariant, monkeypatch):
    undo(monkeypatch)
    assert any(text.startswith(invariant) for seed in range(200) for text in simulate(seed).violations)

"""Replication keeps its laws in generated histories, which notice when one of its rules is taken away."""

from unittest import mock

import pytest
from lab.replication_simulation import Violation, simulate

from keepalive_py.sessions.replication import holdings, replicator
from keepalive_py.sessions.replication.keeper import Keeper
from keepalive_py.sessions.replication.messages import Kind
from keepalive_py.sessions.replication.replicator import Replicator


@pytest.mark.parametrize("seed", range(5))
def test_the_laws_hold(seed):
    simulate(seed)


def tell_only_the_buddy_of_ends(self, messages):
    for message in list(messages):
        for peer in self._peers:
            if peer is self._buddy or message[0] != Kind.ENDED:
                peer.send([message])


def keep_older_connections(offered, held, timeouts, *, are_new, merge=holdings.merge):
    return merge(offered, {}, timeouts, are_new=False)


MISTAKES = {
    "only the buddy learns of an end": (Replicator, "_send_to_all", tell_only_the_buddy_of_ends),
    "no member learns of a reset": (Replicator, "_end_everywhere", lambda *_: None),
    "a member that was away learns nothing": (Replicator, "_note_missed", lambda _: None),
    "a late report ends the next connection": (Keeper, "end", Keeper.forget),
    "a leftover keeps its port": (holdings, "merge", keep_older_connections),
    "all members but the buddy get copies": (replicator, "keeps_copies", lambda _, is_buddy: not is_buddy),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_mistake_is_found(mistake):
    def simulate_some():
        for seed in range(10):
            simulate(seed)

    with mock.patch.object(*MISTAKES[mistake]), pytest.raises(Violation):
        simulate_some()

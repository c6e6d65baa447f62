"""The estimate of a PostgreSQL replica's lag, against a model that knows what a reader sees."""

import random

import pytest

from keepalive_py.python_checks.clients.pgsql_lag import Replica, Sample

LIMIT = 5


def sample(now, commits, link, replay):
    received, visible = ([each for each in commits if each + delay <= now] for delay in (link, link + replay))
    return Sample(now, 2 * len(received) + 1, 2 * len(visible) + 1, visible[-1], True, False)


@pytest.mark.parametrize("seed", range(20))
def test_the_verdict_is_that_of_a_reader(seed):
    chance, replica = random.Random(seed), Replica(LIMIT)
    commits = [-1000, *sorted(chance.uniform(1, 300) for _ in range(chance.choice([3, 30, 300])))]
    delay = chance.choice([0, 1, 4, 8, 60])
    for now in range(400):
        replica.add(sample(now, commits, 0, delay))
        lag = max((now - each for each in commits if each <= now < each + delay), default=0)
        if delay < LIMIT or now > commits[-1] + delay + 1:
            assert replica.lag <= LIMIT
        elif lag > LIMIT + 1:
            assert replica.lag > LIMIT


def test_commits_that_arrive_late_show_a_slow_link():
    replica = Replica(LIMIT)
    for now in (50, 51):
        replica.add(sample(now, range(100), 20, 0))
    assert replica.lag == 19


@pytest.mark.parametrize(
    ("received", "is_paused", "lag"), [(8192, False, 0), (8192, True, 99), (8000, False, 99)]
)
def test_only_the_beginning_of_a_record_is_no_backlog_at_the_first_look(received, is_paused, lag):
    replica = Replica(LIMIT)
    replica.add(Sample(100, received, 7800, 1, True, is_paused))
    assert replica.lag == lag

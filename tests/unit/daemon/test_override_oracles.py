"""The rules of overrides against jobs that know only their own work."""

import pytest
from lab import job_mix

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", range(5))
async def test_no_job_ends_what_another_has_taken_out(mock_daemon, seed):
    await job_mix.play(seed, [await mock_daemon(job_mix.CONFIG)])

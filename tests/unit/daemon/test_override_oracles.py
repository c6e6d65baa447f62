"""The rules of overrides against jobs that know only their own work, and against the last release."""

import os
import subprocess
import sys

import pytest
from lab import job_mix
from releases import LAST_RELEASE
from releases.installation import source_of

from keepalive_py.health.override import Action, Override

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", range(5))
async def test_no_job_ends_what_another_has_taken_out(mock_daemon, seed):
    await job_mix.play(seed, [await mock_daemon(job_mix.CONFIG)])


def test_a_narrower_weight_0_is_no_exception_to_a_drain_for_the_last_release():
    """Unlike a drain, that weight would let persistent clients go on making connections."""
    drain = Override(action=Action.DRAIN, server="10.0.0.1", created_at=1.0)
    weight = Override(action=Action.WEIGHT, server="10.0.0.1:80", created_at=2.0)
    script = (
        "from keepalive_py.health.override import from_json\n"
        f"print(from_json({weight.as_stored()}).is_exception_to(from_json({drain.as_stored()})))"
    )
    environment = os.environ | {"PYTHONPATH": str(source_of(LAST_RELEASE))}
    assert subprocess.check_output([sys.executable, "-P", "-c", script], env=environment) == b"False\n"

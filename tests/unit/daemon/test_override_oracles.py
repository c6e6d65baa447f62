"""The rules of overrides against jobs that know only their own work, and against the last release."""

import contextlib
import os
import subprocess
import sys

import pytest
from lab import job_mix
from lab.cluster_nodes import Node
from releases import LAST_RELEASE
from releases.installation import source_of

from keepalive_py.health.override import Action, Override
from keepalive_py.testing import Options, run_daemon

pytestmark = pytest.mark.slow


@contextlib.asynccontextmanager
async def running(directory, text):
    options = Options(control=str(directory / "control.sock"), state_directory=str(directory / "state"))
    async with run_daemon(text, options=options, directory=directory) as daemon:
        yield Node("lb", directory, daemon)


@pytest.mark.parametrize("seed", range(5))
async def test_no_job_ends_what_another_has_taken_out(tmp_path, seed):
    async with contextlib.AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(running(tmp_path, job_mix.CONFIG))]

        async def restart(_):
            await stack.aclose()
            nodes[0] = await stack.enter_async_context(running(tmp_path, job_mix.CONFIG))

        await job_mix.play(seed, nodes, restart)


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

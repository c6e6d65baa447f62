"""Sequences of overrides have no worse effect than with the last release, also across an upgrade."""

import asyncio
import itertools
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from lab import override_scripts
from releases import LAST_RELEASE
from releases.installation import ROOT, source_of

COMMANDS = ("drain", "undrain", "disable", "enable", "weight 0", "weight 5")


def run_scripts(source, directory, way, scripts, *, keeps=False):
    """Return for each script whether all commands have succeeded, and the weights that the server has."""
    directory.mkdir(exist_ok=True)
    done = subprocess.run(
        [sys.executable, "-P", override_scripts.__file__, way, "keep" * keeps],
        input=json.dumps(scripts), capture_output=True, text=True, cwd=directory, timeout=1500, check=False,
        env=os.environ | {"PYTHONPATH": str(source)},
    )  # fmt: skip
    assert done.returncode == 0, done.stderr[-3000:]
    return json.loads(Path(directory, "results.json").read_text())


@pytest.mark.release
@pytest.mark.parametrize("way", ["command", "library", "api"])
def test_no_script_of_the_last_release_gets_a_worse_effect_unnoticed(way, tmp_path):
    commands = [[command, reason, ""] for command in COMMANDS for reason in ("", "job")]
    scripts = [each for count in (1, 2, 3) for each in itertools.product(commands, repeat=count)]
    before = run_scripts(source_of(LAST_RELEASE), tmp_path / "old", way, scripts)
    after = run_scripts(ROOT, tmp_path / "new", way, scripts)
    worse = [
        (script, old, new)
        for script, (_, (old, _)), (is_success, (new, _)) in zip(scripts, before, after, strict=True)
        if is_success and new != old and new and (old, new) != (1, 5)
    ]
    assert worse == []


@pytest.mark.parametrize("reason", ["", "job"])
async def test_an_exception_of_0_10_ends_with_the_upgrade_and_none_arises_in_a_downgrade(tmp_path, reason):
    def weights(source, directory, *commands):
        script = [[command, reason, service] for command, service in commands]
        return run_scripts(source, tmp_path / directory, "api", [script], keeps=True)[0][1]

    def run_all():
        commands = ("drain", ""), ("weight 5", "shop")
        assert weights(source_of("389cb72"), "up", *commands) == [5, 0]
        assert weights(ROOT, "up") == [0, 0]
        assert weights(ROOT, "down", *commands) == [0, 0]
        assert weights(source_of(LAST_RELEASE), "down", ("drain", "blog")) == [0, 0]
        assert weights(ROOT, "down") == [0, 0]

    await asyncio.to_thread(run_all)

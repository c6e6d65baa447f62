"""The README's test, the list of examples, and the first example of the kit's guide."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]


@pytest.mark.slow
def test_its_test_passes_as_it_stands(tmp_path):
    program = re.search(r"(?s)```python\n(.*?)```", (ROOT / "README.md").read_text())[1]
    (tmp_path / "test_pool.py").write_text(program)
    command = [sys.executable, "-m", "pytest", "-W", "error::keepalive_py.testing.KitWarning"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert " 1 passed in " in done.stdout, done.stdout


def test_each_example_has_its_row():
    rows = re.findall(r"(?m)^\| \[([\w-]+)\]", (ROOT / "examples/README.md").read_text())
    directories = (each.name for each in (ROOT / "examples").iterdir() if each.is_dir())
    assert sorted(rows) == sorted(directories)


@pytest.mark.slow
async def test_the_first_example_of_the_guide_passes(live_daemon, virtual_clock, monkeypatch):
    monkeypatch.chdir(ROOT / "examples/testing/production")
    exec(re.search(r"(?s)```python\n(.*?)```", (ROOT / "docs/testing.md").read_text())[1], names := {})  # noqa: S102
    await names["test_the_file_fits_the_servers"](live_daemon, virtual_clock)

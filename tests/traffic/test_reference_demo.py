"""`tox -e demo`, the first command of the README. It fails by itself if the packets differ from its words."""

import subprocess
import sys
from pathlib import Path

DEMO = Path(__file__).parents[2] / "examples/demo/demo.py"


def test_it_balances_without_any_program_and_fits_a_screen():
    done = subprocess.run(
        [sys.executable, DEMO], env={"PATH": "/none"}, capture_output=True, text=True, timeout=300
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "45 to 10.2.0.11    0 to 10.2.0.12   15 to 10.2.0.13" in done.stdout
    assert " 0 of the next 60 requests failed" in done.stdout
    assert ("in a TCP option" in done.stdout) != ("Left out: the client's address" in done.stdout)
    assert len(done.stdout.splitlines()) <= 30

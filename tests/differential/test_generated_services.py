"""A generated file with virtual servers has the effect that it has in keepalived."""

import os
import subprocess
import sys
from pathlib import Path


def test_both_programs_do_the_same():
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[1])}
    command = [sys.executable, "-m", "lab.generated_files", "10", "--only", "lvs"]
    assert subprocess.run(command, env=environment, check=False).returncode == 0

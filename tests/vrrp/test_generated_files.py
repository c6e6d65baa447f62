"""Generated files have the effect that they have in keepalived. docs/development.md has the long run."""

import os
import subprocess
import sys
from pathlib import Path


def test_both_programs_do_the_same():
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[1])}
    command = [sys.executable, "-m", "lab.generated_files", "15", "--only", "vrrp"]
    assert subprocess.run(command, env=environment, check=False).returncode == 0

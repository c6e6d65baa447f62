"""Runs `python -m lab.generated_files` for pytest, whose threads the nodes must not inherit."""

import os
import re
import subprocess
import sys
from pathlib import Path

from lab.stalls import WrongState

# A stall changes the way to a state, but not the state.
ON_THE_WAY = re.compile(r"seed \d+: [^:]*: (FIFO|script|gratuitous|resignation) ")


def require_equal_effects(*words):
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])}
    command = [sys.executable, "-m", "lab.generated_files", *words]
    done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        raise failure(done.stdout)


def failure(output):
    found = [line for line in output.splitlines() if line.startswith("seed ")]
    return (AssertionError if found and all(map(ON_THE_WAY.match, found)) else WrongState)(output)

"""What only a kernel with modules and flowtables shows: Debian's 6.12."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.release  # takes minutes, and CI has nothing like it

HERE = Path(__file__).parent


def test_flowtables_and_the_size_of_ipvs():
    memory = "3G"  # the kernel limits the hash table by the memory: with 2 GB it has half the size
    done = subprocess.run(
        [HERE / "boot", sys.executable, HERE / "flowtable_guest.py"],
        env=os.environ | {"PYTHONPATH": str(HERE.parent), "MEM": memory},
        capture_output=True, text=True, timeout=1000,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    assert "(size=1048576)" in done.stdout

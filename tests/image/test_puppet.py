"""Puppet sets up a pair from the Debian packages. `guest_puppet` has the steps, and runs in the test kernel.

The packages are those of commits, so commit a change first.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from test_pair import HERE, ROOT, build_repository, cached, download, packages_of

pytestmark = pytest.mark.release

PREVIOUS = "22a717cd"  # 0.9.0


def build_root(result: Path, work: Path) -> None:
    download(
        HERE / "build-image", work, "python3", "keepalived", "puppet-agent", "haproxy", "procps", cwd=work
    )
    (work / "root").replace(result)


@pytest.mark.parametrize("history", ["puppet", "packages"])
def test_a_pair_from_the_packages(history: str) -> None:
    """The program in the kernel fails at the first step that does not have its effect."""
    inputs = (
        cached("puppet-root", build_root),
        packages_of("HEAD"),
        packages_of(PREVIOUS),
        cached("keepalived", build_repository),
    )
    done = subprocess.run(
        [ROOT / "tests/kernel/boot", sys.executable, HERE / "guest_puppet.py", history, *inputs],
        env=os.environ | {"LIMIT": "1800", "MEM": "3G", "CLOCK": "real"},
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=1900, check=False,
    )  # fmt: skip
    for line in done.stdout.splitlines():
        if line.startswith("@@ "):
            print("{step}: {seconds} s, {lost} lost, {failed} failed".format_map(json.loads(line[3:])))
    assert done.returncode == 0, done.stdout[-6000:]

"""Two nodes run the Debian packages in the test kernel. `guest_puppet` and `guest_upgrades` have the steps.

The packages are those of commits, so commit a change first.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from releases import BEFORE_UPGRADES_IN_PLACE, LAST_RELEASE
from test_pair import HERE, ROOT, build_repository, cached, download, packages_of

pytestmark = pytest.mark.release


def build_root(result: Path, work: Path) -> None:
    download(
        HERE / "build-image", work, "python3", "keepalived", "puppet-agent", "haproxy", "procps", cwd=work
    )
    (work / "root").replace(result)


@pytest.mark.parametrize(
    ("program", "history", "previous"),
    [
        ("guest_puppet.py", "puppet", LAST_RELEASE),
        ("guest_puppet.py", "packages", LAST_RELEASE),
        ("guest_upgrades.py", "pair", LAST_RELEASE),
        ("guest_upgrades.py", "cluster", LAST_RELEASE),
        ("guest_upgrades.py", "restart", BEFORE_UPGRADES_IN_PLACE),
    ],
)
def test_two_nodes_from_the_packages(program: str, history: str, previous: str) -> None:
    """The program in the kernel fails at the first step that does not have its effect."""
    inputs = (
        cached("puppet-root", build_root),
        packages_of("HEAD"),
        packages_of(previous),
        cached("keepalived", build_repository),
    )
    done = subprocess.run(
        [ROOT / "tests/kernel/boot", sys.executable, HERE / program, history, *inputs],
        env=os.environ | {"LIMIT": "1800", "MEM": "3G", "CLOCK": "real"},
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=1900, check=False,
    )  # fmt: skip
    for line in done.stdout.splitlines():
        if line.startswith("@@ "):
            print("{step}: {seconds} s, {lost} lost, {failed} failed".format_map(json.loads(line[3:])))
    assert done.returncode == 0, done.stdout[-6000:]

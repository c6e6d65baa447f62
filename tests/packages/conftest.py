"""The RPM, the archive and the image of packaging/build: `tox -e packages`. Run it as root on Debian.

KEEPALIVE_PACKAGES names a directory that has them already.
"""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from isolation import for_download

ROOT = Path(__file__).parents[2]
# The programs of the tests, and their packages. packaging/build names its own.
TOOLS = {
    "busybox": "busybox-static", "crun": "crun", "keepalived": "keepalived", "systemctl": "systemd",
    "ip": "iproute2", "pgrep": "procps", "openssl": "openssl",
}  # fmt: skip


@pytest.fixture(scope="session")
def built(tmp_path_factory):
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    if missing := [package for tool, package in TOOLS.items() if not shutil.which(tool)]:
        pytest.exit(f"missing: apt-get install {' '.join(missing)}", 1)
    if os.geteuid():
        pytest.exit("these tests need root; packaging/build does not", 1)
    if "KEEPALIVE_PACKAGES" in os.environ:
        return Path(os.environ["KEEPALIVE_PACKAGES"])
    directory = tmp_path_factory.mktemp("built")
    if subprocess.run([*for_download(), ROOT / "packaging/build", directory], timeout=3000).returncode:
        pytest.exit("packaging/build has failed", 1)
    shutil.copytree(directory, ROOT / "dist", dirs_exist_ok=True)
    return directory


@pytest.fixture(scope="session")
def old_root(built, tmp_path_factory):
    directory = tmp_path_factory.mktemp("old") / "root"
    subprocess.run(
        [*for_download(), Path(__file__).with_name("build-root"), directory], check=True, timeout=900
    )
    return directory

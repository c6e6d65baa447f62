"""The Debian package and all commands of README.md on a bare Debian 12, booted with systemd and IPVS.

A step may cut no long-lived connection, refuse no new one, and delay none by more than a second.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
from isolation import for_download
from releases.installation import require_history

pytestmark = pytest.mark.release

ROOT = Path(__file__).parents[2]
HERE = Path(__file__).parent
KERNEL = "/usr/bin/linux.uml"  # Debian's user-mode-linux
MAX_INTERRUPTION = 1.0  # seconds
# What this machine needs to reach package indexes, the bare system needs too. apt-get would replace a changed
# ca-certificates.crt, so that one gets another name.
CERTIFICATES = "/etc/host-certificates.crt"
NETWORK_FILES = {
    "/etc/resolv.conf": "/etc/resolv.conf",
    "/etc/pip.conf": "/etc/pip.conf",
    "/etc/ssl/certs/ca-certificates.crt": CERTIFICATES,
}
ENVIRONMENT = {
    "HOME": "/root",
    "PATH": "/usr/sbin:/usr/bin:/sbin:/bin",
    "DEBIAN_FRONTEND": "noninteractive",
    "PIP_NO_COMPILE": "1",  # saves a third of the time
    **dict.fromkeys(("PIP_CERT", "SSL_CERT_FILE", "REQUESTS_CA_BUNDLE"), CERTIFICATES),
}
CHROOT = """
mkdir -p ~/.cache/pip "$0/root/.cache/pip"
mount --bind ~/.cache/pip "$0/root/.cache/pip"
mount --rbind /dev "$0/dev"
mount -t proc proc "$0/proc"
mount -t sysfs -o ro sys "$0/sys"
mount -t tmpfs tmpfs "$0/tmp"
exec chroot "$0" bash -ec "cd /root/keepalive_py; $1"
"""

Steps = dict[str, dict[str, Any]]


def blocks_of(page: str, heading: str = "") -> list[str]:
    """Return the commands of each indented block of a page, or of one of its sections."""
    text = re.sub(r"(?s)```.*?```", "", (ROOT / page).read_text())
    if heading:
        text = text.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    blocks = re.findall(r"(?m)(?:^    .*\n)+", text)
    return [block.replace("\n    ", "\n").strip() for block in blocks]


# Each has a test, and .ci/run runs TEST. The first line of BUILD builds the package.
DEMO, TEST, BUILD, REPLACE = blocks_of("README.md")
CONFIGURE, PREPARE, START = blocks_of("docs/install.md", "Start it")
REAL_SERVER = " && ".join(blocks_of("docs/toa.md", "Set up a real server")[0].splitlines()[:3])


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The bare system: `root` is a tree with a clone of this repository, `disk` is without it."""
    directory = tmp_path_factory.mktemp("machine")
    subprocess.run(
        [*for_download(), HERE / "build-image", directory, "python3", "keepalived"], check=True, timeout=900
    )
    for source, target in NETWORK_FILES.items():
        if Path(source).exists():
            (directory / "root" / target[1:]).write_bytes(Path(source).read_bytes())
    clone = directory / "root/root/keepalive_py"
    require_history("HEAD")
    subprocess.run(["git", "clone", "--quiet", ROOT, clone], check=True, timeout=120)
    return directory


def run_in_tree(machine: Path, commands: str) -> str:
    """Run commands of the README in the clone and return their output."""
    shell = ("bash", "-ec", CHROOT, machine / "root", commands)
    done = subprocess.run(
        [*for_download(), "unshare", "--mount", "--pid", "--fork", "--kill-child", *shell],
        env=ENVIRONMENT,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=1500, check=False,
    )  # fmt: skip
    assert done.returncode == 0, f"{commands}\n{done.stdout[-6000:]}"
    return done.stdout


@pytest.fixture(scope="module")
def packages(machine: Path) -> tuple[Path, Path]:
    """Build the package with the README's command. The second is the same with a higher version."""
    run_in_tree(machine, BUILD.splitlines()[0])
    (package,) = (machine / "root/root/keepalive_py/dist").glob("keepalive-py_*.deb")
    tree, newer = machine / "newer", machine / "newer.deb"
    subprocess.run(["dpkg-deb", "--raw-extract", package, tree], check=True)
    control = tree / "DEBIAN/control"
    control.write_text(re.sub("(?m)^(Version: .*)$", r"\1.newer", control.read_text()))
    (version,) = tree.glob("usr/lib/keepalive-py/lib/*/site-packages/keepalive_py/_version.py")
    version.write_text("__version__ = '9.9'\n")
    subprocess.run(["dpkg-deb", "--root-owner-group", "-Znone", "--build", tree, newer], check=True)
    return package, newer


def boot(machine: Path, *words: str) -> Steps:
    """Boot the disk, perform steps of guest.py, and return their reports by name."""
    done = subprocess.run(
        [ROOT / "tests/kernel/boot", "python3", f"/host{HERE}/guest.py", *words],
        env=os.environ
        | {"IMAGE": str(machine / "disk"), "KEEPALIVE_KERNEL": KERNEL, "MEM": "1G", "LIMIT": "1500"},
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=1600, check=False,
    )  # fmt: skip
    reports = [json.loads(line[3:]) for line in done.stdout.splitlines() if line.startswith("@@ ")]
    for report in reports:
        if "seconds" in report:
            print("{step}: {lost} lost, {failed} refused, {interruption} s interruption".format_map(report))
    assert done.returncode == 0, done.stdout[-6000:]
    return {report["step"]: report for report in reports}


def assert_unnoticed(step: dict[str, Any]) -> None:
    assert step["status"] == 0, step
    assert (step["lost"], step["failed"]) == (0, 0), step
    assert step["interruption"] <= MAX_INTERRUPTION, step


def test_the_demo_runs(machine: Path) -> None:
    """First on this machine's kernel; then on one with IPVS, which has no network to install anything."""
    here = run_in_tree(machine, DEMO)
    shell = ("bash", "-ec", CHROOT, machine / "root", DEMO.rpartition("&& ")[2])
    environment = [f"{name}={value}" for name, value in ENVIRONMENT.items()]
    with_ipvs = subprocess.run(
        [ROOT / "tests/kernel/boot", "env", "-i", *environment, *shell],
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=1600, check=False,
    ).stdout  # fmt: skip

    assert "with the ipvs dataplane" in with_ipvs
    for output in (here, with_ipvs):
        assert "reads the client 198.51.100.7:" in output
        assert "Demo finished." in output


def test_the_package_is_installed_upgraded_and_removed_under_load(
    machine: Path, packages: tuple[Path, Path], capsys: pytest.CaptureFixture[str]
) -> None:
    package, newer = (f"/host{path}" for path in packages)
    (links,) = packages[0].parent.glob("keepalive-py-keepalived_*.deb")
    commands = [BUILD.splitlines()[1], CONFIGURE, PREPARE, START, REAL_SERVER, REPLACE]
    (machine / "commands.json").write_text(json.dumps(commands))
    with capsys.disabled():
        print()
        steps = boot(machine, "install", f"/host{machine}/commands.json", package, newer)
        steps |= boot(machine, "reboot", f"/host{links}")

    assert steps["install"]["active"] == "inactive"
    assert steps["start"]["status"] == 0, steps["start"]["output"]
    assert steps["start"]["servers"] == 2
    assert "2 of 2 alive" in steps["start"]["output"]

    broken = steps["reload a broken file"]
    assert broken.pop("status") != 0
    assert "`TPC` is not one of TCP, UDP, SCTP" in broken["output"]
    assert_unnoticed({"status": 0} | broken)

    takeover, back = "keepalive-ctl takeover", "keepalive-ctl takeover --back"
    for name in ("restart", "reload with VRRP", "upgrade", back, takeover, "remove"):
        assert_unnoticed(steps[name])
    assert steps[back]["active"] == ["inactive", "active"]
    assert steps[takeover]["active"] == ["active", "active"]
    assert not steps[takeover]["keepalived"]
    assert steps["upgrade"]["before"] == steps["upgrade"]["after"], steps["upgrade"]["log"]
    assert "running    9.9\n" in steps["upgrade"]["version"] + "\n"

    assert steps["reboot"]["active"] == ["active", "active"]
    assert (steps["reboot"]["name"], steps["reboot"]["alias"]) == ("keepalived", "keepalive-py.service")
    assert steps["reboot"]["failed_units"] == ""
    assert steps["VRRP by keepalived"]["servers_before"] == 0
    for name in ("reboot", "VRRP by keepalived"):  # the table comes before the virtual address
        assert steps[name]["refused"] == 0, steps[name]
    assert steps["takeover without VRRP"]["status"] == 0, steps["takeover without VRRP"]
    assert steps["rights"]["protected"] == "no"
    assert_unnoticed(steps["install the links"])
    assert steps["install the links"]["before"] == steps["install the links"]["after"]
    assert "0 newly installed, 0 to remove" in steps["a tool installs keepalived"]["output"]
    assert steps["as keepalived"]["version"].startswith("Keepalived v2.")
    assert steps["as keepalived"]["active"] == ["inactive", "active"]
    assert steps["as keepalived"]["name"] == "keepalived"
    assert steps["purge"]["status"] == 0
    assert steps["purge"]["left"] == ""
    assert steps["purge"]["servers"] == 0, steps["purge"]

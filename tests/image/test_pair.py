"""A VRRP pair with IPVS and clients, run from the Debian packages under systemd.

The packages are those of commits, so commit a change first. They are built on this machine, which must be a
Debian 12. build/image keeps them and the disk for the next run.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import signal
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from isolation import for_download
from releases import LAST_RELEASE
from releases.conffiles import RELEASED, digests_below
from releases.installation import require_history

pytestmark = pytest.mark.release

ROOT = Path(__file__).parents[2]
HERE = Path(__file__).parent
CACHE = ROOT / "build/image"
KERNEL = "/usr/bin/linux.uml"  # Debian's user-mode-linux
RELEASES = {"0.12.0": LAST_RELEASE}
OURS, LINKS = "keepalive-py", "keepalive-py-keepalived"
STILL_DRAINED = 5  # an exit status of `undrain`

Steps = dict[str, dict[str, Any]]


def cached(name: str, build: Callable[[Path, Path], None]) -> Path:
    """Return a directory of CACHE. If it is missing, `build` gets an empty one for it, and one to work in."""
    if not (CACHE / name).exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as work:
            result = Path(work, "result")
            result.mkdir()
            build(result, Path(work))
            result.rename(CACHE / name)
    return CACHE / name


def download(*command: str | Path, cwd: Path) -> None:
    subprocess.run([*for_download(), *command], cwd=cwd, check=True, timeout=1500)


def build_disk(result: Path, work: Path) -> None:
    download(HERE / "build-image", work, "python3", "keepalived", cwd=work)
    (work / "disk").rename(result / "disk")


def build_repository(result: Path, work: Path) -> None:
    download("apt-get", "download", "keepalived", cwd=work)
    (downloaded,) = work.glob("*.deb")
    content = downloaded.read_bytes()
    (result / "keepalived.deb").write_bytes(content)
    fields = subprocess.check_output(["dpkg-deb", "--field", downloaded], text=True)
    digest = hashlib.sha256(content).hexdigest()
    (result / "Packages").write_text(
        f"{fields}Filename: keepalived.deb\nSize: {len(content)}\nSHA256: {digest}\n"
    )


def packages_of(revision: str) -> Path:
    require_history(revision)
    commit = subprocess.check_output(["git", "rev-parse", "--short=8", revision], cwd=ROOT, text=True).strip()

    def build(result: Path, work: Path) -> None:
        subprocess.run(["git", "clone", "--quiet", "--no-checkout", ROOT, work / "clone"], check=True)
        subprocess.run(["git", "checkout", "--quiet", commit], cwd=work / "clone", check=True)
        download("packaging/build-deb", result, cwd=work / "clone")

    return cached(commit, build)


def boot(directory: Path, program: str, *words: str, **packages: Path) -> Steps:
    """Run a program on a fresh disk, with copies of these packages. Return its reports by name."""
    for name, source in {"disk": cached("disk", build_disk) / "disk", **packages}.items():
        subprocess.run(["cp", "-r", "--sparse=always", source, directory / name], check=True)
    settings = {"IMAGE": str(directory / "disk"), "KEEPALIVE_KERNEL": KERNEL, "MEM": "1G", "LIMIT": "3000"}
    done = subprocess.run(
        [ROOT / "tests/kernel/boot", "python3", f"/host{HERE / program}", *words, f"/host{directory}"],
        env=os.environ | settings,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=3100, check=False,
    )  # fmt: skip
    (directory / "disk").unlink()
    (directory / "output").write_text(done.stdout)
    reports = [json.loads(line[3:]) for line in done.stdout.splitlines() if line.startswith("@@ ")]
    for report in reports:
        print("{step}: status {status}, {seconds} s, {lost} lost, {failed} failed".format_map(report))
    assert done.returncode == 0, done.stdout[-6000:]
    return {report["step"]: report for report in reports}


def assert_unnoticed(step: dict[str, Any]) -> None:
    assert (step["status"], step["lost"], step["failed"], step["masters"]) == (0, 0, 0, ["lb1"]), step


def assert_runs(step: dict[str, Any], version: str, *packages: str) -> None:
    """Require that exactly these packages are installed, and that ours and the daemon have this version."""
    assert sorted(step["installed"]) == sorted(packages), step
    assert step["running"].startswith(version), step
    for name in {OURS, LINKS}.intersection(packages):
        assert step["installed"][name].replace("~", ".").startswith(step["running"]), step
    assert step["is_edited"], step


def assert_returned(steps: Steps) -> None:
    names = ("remove the links", "install keepalived", "dry run", "return")
    for name in names:
        assert_unnoticed(steps[name])
    assert [steps[name]["keepalived"] for name in names] == [False, False, False, True]
    assert len({steps[name]["pid"] for name in names[:-1]}) == 1


@pytest.mark.parametrize("revision", ["HEAD", RELEASES["0.12.0"]])
def test_the_conffiles_are_the_released_ones(revision: str, tmp_path: Path) -> None:
    conffiles = {}
    for package in packages_of(revision).glob("*.deb"):
        tree = tmp_path / package.name
        subprocess.run(["dpkg-deb", "--raw-extract", package, tree], check=True)
        for listing in tree.glob("DEBIAN/conffiles"):
            conffiles |= {name: digests_below(tree)[name] for name in listing.read_text().split()}
    assert conffiles == RELEASED


def test_upgrade_downgrade_and_return_work_as_the_manual_says(tmp_path: Path) -> None:
    packages = {name: packages_of(commit) for name, commit in {"present": "HEAD", **RELEASES}.items()}
    repository = cached("keepalived", build_repository)
    steps = boot(tmp_path, "guest_releases.py", "taken-over", keepalived=repository, **packages)
    (package,) = packages["present"].glob(f"{OURS}_*.deb")
    present = package.name.split("_")[1].rpartition("+")[0].replace("~", ".")

    in_place = {
        "takeover": ("0.12.0", OURS, "keepalived"),
        "upgrade from 0.12.0": (present, OURS, "keepalived"),
        "upgrade keepalived": (present, OURS, "keepalived"),
        "install the links": (present, OURS, LINKS),
        "downgrade to 0.12.0": ("0.12.0", OURS, LINKS),
        "upgrade without options": (present, OURS, LINKS),
        "reinstall": (present, OURS, LINKS),
    }
    for name, expected in in_place.items():
        assert_unnoticed(steps[name])
        assert_runs(steps[name], *expected)
    assert len({steps[name]["pid"] for name in in_place}) == 1
    uptime, took = re.search(r'"uptime_seconds": (\d+).*\ntook (\d+)', steps["reinstall"]["output"]).groups()
    assert int(uptime) <= int(took), "another build of the same version has to replace the daemon"

    assert_returned(steps)


def test_a_node_that_had_no_takeover_returns_to_keepalived(tmp_path: Path) -> None:
    packages = {"present": packages_of("HEAD"), "keepalived": cached("keepalived", build_repository)}
    assert_returned(boot(tmp_path, "guest_releases.py", "installed-alone", **packages))


@pytest.mark.parametrize("reasons", ["equal", "changing", "absent"])
def test_a_master_serves_after_every_maintenance_job(reasons: str, tmp_path: Path) -> None:
    """The program in the image fails if clients are not served after a job."""
    jobs = boot(tmp_path, "guest_jobs.py", reasons, present=packages_of("HEAD"))
    assert {name: job["status"] for name, job in jobs.items()} == {
        "cancelled on lb1": -signal.SIGKILL,
        "repeated after lb1": STILL_DRAINED if reasons == "changing" else 0,
        "cancelled on lb2": -signal.SIGKILL,
        "repeated after lb2": 1,  # lb2 is still drained, so lb1 finds no successor
        "undisturbed": 0,
    }, jobs
    assert all(job["tables"] == [2, 2] for job in jobs.values()), jobs

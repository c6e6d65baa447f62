"""Versions rise for pip, dpkg and rpm, however the source was obtained."""

from __future__ import annotations

import os
import re
import runpy
import shutil
import subprocess
from itertools import pairwise
from pathlib import Path

from packaging.version import Version

ROOT = Path(__file__).parents[2]


def as_package(version):
    """Return the version as packaging/common writes it for dpkg and rpm."""
    (line,) = re.findall(r"package_version=\S+", (ROOT / "packaging/common").read_text())
    command = f"version={version}; {line}; echo $package_version"
    return subprocess.check_output(["bash", "-c", command], text=True).strip()


def test_versions_rise(tmp_path, monkeypatch):
    def shell(command, **variables):
        subprocess.run(command, shell=True, check=True, cwd=tmp_path, env=os.environ | variables)

    def declare(version):
        text = re.sub(r'(?m)^VERSION = ".*?"', f'VERSION = "{version}"', (ROOT / "setup.py").read_text())
        (tmp_path / "full/setup.py").write_text(text)

    def commit(date):
        shell(
            "git -C full -c user.name=test -c user.email=test@localhost commit -qa --allow-empty -m x",
            GIT_COMMITTER_DATE=date,
        )

    def version(directory):
        return runpy.run_path(str(tmp_path / directory / "setup.py"))["version"]()

    (tmp_path / "full").mkdir()
    shutil.copy(ROOT / ".gitattributes", tmp_path / "full")
    declare("0.10.0.dev0")
    versions = ["0.1.0", "0.9.0", "0.9.0.post20270104015252+2528.g22a717c", version("full")]
    shell("git init -q full && git -C full add .")
    for _ in range(2):
        commit("2027-01-09T12:00:00+0900")
        versions.append(version("full"))
    commit("2027-01-09T04:00:00+0000")
    shell("git clone -q --depth 1 file://$PWD/full shallow")
    commit("2027-01-10T00:00:00+0000")
    shell("git -C full archive --prefix archive/ HEAD | tar -x")
    versions += [version("shallow"), version("archive")]
    assert versions[-1].startswith("0.10.0.dev20270110000000+")

    for declared in ("0.10.0", "0.11.0.dev0"):
        declare(declared)
        commit("2027-01-11T00:00:00+0000")
        versions.append(version("full"))
    assert versions[-2] == "0.10.0"

    for older, newer in pairwise(versions):
        assert Version(older) < Version(newer)
        older, newer = as_package(older), as_package(newer)
        shell(f"dpkg --compare-versions {older}+debian13 lt {newer}+debian12")
        order = ["rpm", "--eval", f"%{{lua: print(rpm.vercmp('{older}', '{newer}'))}}"]
        assert subprocess.check_output(order, text=True) == "-1\n"

    monkeypatch.setenv("PATH", "/none")
    assert version("full") == "0.11.0.dev0"  # a clone can be installed without git


def test_only_one_commit_has_the_version_of_a_release():
    setup = runpy.run_path(str(ROOT / "setup.py"))
    declaration = f'VERSION = "{setup["VERSION"]}"'
    assert f'__version__ = "{setup["VERSION"]}"' in (ROOT / "keepalive_py/__init__.py").read_text()
    assert ".dev" in declaration or declaration not in setup["git"]("show", "HEAD^:setup.py"), (
        "the commit after a release must begin the next version; see docs/development.md"
    )

"""Versions rise for pip and dpkg, however the source was obtained."""

from __future__ import annotations

import os
import runpy
import shutil
import subprocess
from itertools import pairwise
from pathlib import Path

from packaging.version import Version

ROOT = Path(__file__).parents[2]


def test_versions_rise(tmp_path, monkeypatch):
    def shell(command, **variables):
        subprocess.run(command, shell=True, check=True, cwd=tmp_path, env=os.environ | variables)

    def commit(date):
        shell(
            "git -C full -c user.name=test -c user.email=test@localhost commit -q --allow-empty -m x",
            GIT_COMMITTER_DATE=date,
        )

    def version(directory):
        return runpy.run_path(str(tmp_path / directory / "setup.py"))["version"]()

    (tmp_path / "full").mkdir()
    for name in ("setup.py", ".gitattributes"):
        shutil.copy(ROOT / name, tmp_path / "full")
    versions = ["0.1.0", "0.8.0.post20270102085657+2375.g56a5c93", version("full")]
    shell("git init -q full && git -C full add .")
    for _ in range(2):
        commit("2027-01-09T12:00:00+0900")
        versions.append(version("full"))
    commit("2027-01-09T04:00:00+0000")
    shell("git clone -q --depth 1 file://$PWD/full shallow")
    commit("2027-01-10T00:00:00+0000")
    shell("git -C full archive --prefix archive/ HEAD | tar -x")
    versions += [version("shallow"), version("archive")]

    assert versions[-1].startswith("0.9.0.post20270110000000+")
    for older, newer in pairwise(versions):
        assert Version(older) < Version(newer)
        shell(f"dpkg --compare-versions {older}+debian13 lt {newer}+debian12")

    monkeypatch.setenv("PATH", "/none")
    assert version("full") == "0.9.0"  # a clone can be installed without git

"""What can be said about packaging/build without a download. `tox -e packages` tests its results."""

import configparser
import re
import shutil
import subprocess
from pathlib import Path

from packaging.requirements import Requirement

ROOT = Path(__file__).parents[2]


def test_it_names_each_missing_tool(tmp_path):
    for name in ("dirname", "realpath", "uname"):
        (tmp_path / name).symlink_to(shutil.which(name))
    done = subprocess.run([ROOT / "packaging/build"], env={"PATH": tmp_path}, capture_output=True, text=True)
    assert done.returncode == 1
    assert re.findall(r"missing: (\w+)", done.stderr)[:4] == ["micromamba", "rpmbuild", "umoci", "strip"]


def test_the_pins_meet_the_requirements():
    """If not, run packaging/pin."""
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    extras = (setup["options.extras_require"][name] for name in ("dbus", "mysql", "pgsql", "ldap", "grpc"))
    required = [*map(Requirement, " ".join((setup["options"]["install_requires"], *extras)).split())]
    for directory in (ROOT / "packaging/pins").iterdir():
        pins = dict(re.findall(r"(\S+)==(\S+)", (directory / "wheels.txt").read_text().lower()))
        assert [each for each in required if pins.get(each.name, "0") not in each.specifier] == []

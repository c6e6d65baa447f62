"""What can be said about packaging/build without a download. `tox -e packages` tests its results."""

import configparser
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from releases.conffiles import MODELS, RELEASED, digests_below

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


@pytest.mark.slow
@pytest.mark.needs("apt-get")
@pytest.mark.parametrize("has_pin", [True, False])
def test_installing_keepalived_leaves_the_package_of_links(tmp_path, has_pin):
    """Apt makes its plan from a database and a repository of this test."""
    links = ROOT / "packaging/links"
    control = re.sub(r"(?m)^(Depends|Suggests):.*\n", "", (links / "DEBIAN/control").read_text())
    control = re.sub(r"@\w+@", "1", control.replace("@ARCHITECTURE@", "all"))
    (tmp_path / "status").write_text(f"{control}Status: install ok installed\n")
    real = "Package: keepalived\nVersion: 1:2.2.7-1\nArchitecture: all\nFilename: none.deb\nSize: 1\n"
    (tmp_path / "Packages").write_text(real)
    (tmp_path / "sources.list").write_text(f"deb [trusted=yes] file:{tmp_path} ./\n")
    (tmp_path / "lists/partial").mkdir(parents=True)
    settings = dict.fromkeys(("Dir::Etc", "Dir::State", "Dir::Cache"), tmp_path)
    settings["Dir::State::status"] = tmp_path / "status"
    if has_pin:
        settings["Dir::Etc::PreferencesParts"] = links / "etc/apt/preferences.d"
    (tmp_path / "apt.conf").write_text("".join(f'{name} "{path}";\n' for name, path in settings.items()))
    environment = {**os.environ, "APT_CONFIG": str(tmp_path / "apt.conf")}
    subprocess.run(["apt-get", "update"], env=environment, check=True, capture_output=True)
    plan = subprocess.check_output(
        ["apt-get", "--simulate", "install", "keepalived"], env=environment, text=True
    )
    steps = re.findall(r"(?m)^(?:Remv|Inst) \S+", plan)
    assert steps == ([] if has_pin else ["Remv keepalive-py-keepalived", "Inst keepalived"])


def test_each_start_of_the_daemon_goes_through_env():
    """SELinux leaves a program below /usr/lib in systemd's domain, which may not use IPVS or raw sockets."""
    units = (*ROOT.glob("examples/systemd/*"), *ROOT.glob("packaging/links/usr/lib/systemd/system/*/*"))
    commands = re.findall(r"(?m)^ExecStart=[-+]*(\S+)", "".join(unit.read_text() for unit in units))
    assert set(commands) == {"/usr/bin/env"}


def test_the_configuration_files_are_the_released_ones():
    """Every package takes its files in /etc from this directory. `releases.conffiles` has the reason."""
    digests = digests_below(ROOT / "packaging/files")
    assert {name: digest for name, digest in digests.items() if name not in MODELS} == RELEASED
    # The package of links has no conffile, because that would outlast its removal.
    assert not (ROOT / "packaging/links/DEBIAN/conffiles").exists()

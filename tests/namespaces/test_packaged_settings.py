"""What dpkg does with the files in /etc that operators edit. It has no terminal, so a question is a failure.

The packages have the real files and scripts, but no program. tests/image installs whole ones.
"""

import contextlib
import subprocess

import pytest
from lab.debian import ROOT, Machine
from releases import LAST_RELEASE
from releases.conffiles import MODELS
from releases.installation import GIT, require_history

BUILD = """
cp -r packaging/files tree; cp -r packaging/DEBIAN tree; chmod -R go-w,a+rX tree
mkdir -p tree/usr/lib/keepalive-py
touch setup.py; . packaging/common
if grep -q '^ship_as_models "' packaging/build-deb; then ship_as_models tree; fi
(cd tree && find etc -type f -printf '/%p\\n') >tree/DEBIAN/conffiles
printf '%s\\n' 'Package: keepalive-py' "Version: $1" 'Architecture: all' 'Maintainer: -' 'Description: -' \\
    >tree/DEBIAN/control
dpkg-deb --root-owner-group --build tree package.deb
"""
PRESENT = [(ROOT / f"packaging/files{name}").read_text() for name in MODELS]


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    require_history(LAST_RELEASE)
    released = subprocess.check_output([*GIT, "archive", LAST_RELEASE, "packaging"])
    present = subprocess.check_output(["tar", "-c", "-C", ROOT, "packaging"])
    built = {}
    for name, version, archive in (("old", "1", released), ("new", "2", present)):
        directory = tmp_path_factory.mktemp(name)
        subprocess.run(["tar", "-x"], input=archive, cwd=directory, check=True)
        subprocess.run(["bash", "-ec", BUILD, "build", version], cwd=directory, check=True)
        built[name] = (directory / "package.deb").read_bytes()
    return built


@pytest.fixture
def node(tmp_path, packages):
    with contextlib.closing(Machine("node", tmp_path)) as machine:
        for name, content in packages.items():
            machine.path(f"/run/{name}.deb").write_bytes(content)
        yield machine


def dpkg(node, words):
    node.shell(f"PATH=$PATH:/sbin dpkg {words} </dev/null")


def texts(node):
    return [node.path(name).read_text() if node.path(name).exists() else None for name in MODELS]


def test_a_new_installation_gets_the_present_files_and_only_a_purge_removes_them(node):
    dpkg(node, "--install /run/new.deb")
    assert texts(node) == PRESENT
    for words in ("--remove keepalive-py", "--install /run/new.deb"):
        dpkg(node, words)
        assert texts(node) == PRESENT
    dpkg(node, "--purge keepalive-py")
    assert texts(node) == [None, None]
    assert not node.path("/etc/keepalive_py").exists()


def test_an_upgrade_keeps_an_edit_and_a_deletion_and_a_downgrade_the_edit(node):
    dpkg(node, "--install /run/old.deb")
    node.shell(f"echo '# mine' >>{MODELS[0]}; rm {MODELS[1]}")
    before = texts(node)
    dpkg(node, "--install /run/new.deb")
    assert texts(node) == before
    for name in ("old", "new"):
        dpkg(node, f"--install /run/{name}.deb")
        assert texts(node)[0] == before[0], name
    dpkg(node, "--purge keepalive-py")
    assert texts(node) == [None, None]


def test_a_file_that_was_there_first_stays_and_so_do_both_in_the_downgrade_of_the_manual(node):
    node.write(MODELS[0], "DAEMON_ARGS=-I\n")
    for name, option in (("new", ""), ("old", "--force-confold"), ("new", "")):
        dpkg(node, f"{option} --install /run/{name}.deb")
        assert texts(node) == ["DAEMON_ARGS=-I\n", PRESENT[1]], name

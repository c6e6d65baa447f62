"""The tools for files on a workstation without Linux. They must print what they print with it."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from lab import other_hosts

from keepalive_py.cli import ctl

ROOT = Path(__file__).parents[3]


def run(environment, program, *words):
    command = [Path(sys.executable).with_name(program), *words]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, cwd=ROOT)
    return done.returncode, done.stdout, done.stderr


@pytest.fixture
def macos(tmp_path):
    return other_hosts.environment(tmp_path, other_hosts.MACOS)


@pytest.mark.slow
@pytest.mark.parametrize(
    "words",
    [
        "keepalive-py -t -f tests/lab/everything.conf",
        "keepalive-py --version",
        "keepalive-ctl config check tests/lab/everything.conf",
        "keepalive-ctl config lint tests/lab/everything.conf",
        "keepalive-ctl config diff examples/demo/keepalived.conf tests/lab/everything.conf",
        "keepalive-ctl config render -t cluster.conf.j2 -v templates/fullnat.values.yaml",
        "keepalive-ctl render bird -f examples/demo/keepalived.conf",
    ],
)
def test_a_tool_for_files_prints_the_same(macos, words):
    result = run(macos, *words.split())
    assert result == run(os.environ, *words.split())
    assert "usage:" not in result[2]
    assert result[1] or result[2]


@pytest.mark.slow
def test_files_are_written_also_through_a_link(macos, tmp_path):
    file, link, log = tmp_path / "a.conf", tmp_path / "link.conf", tmp_path / "log"
    file.write_text("global_defs {\nrouter_id a\nrouter_di b\n}\n")
    link.symlink_to(file.name)
    assert run(macos, "keepalive-ctl", "config", "fmt", "--write", link)[0] == 0
    assert "\n    router_id a\n" in file.read_text()
    run(macos, "keepalive-py", f"-t{log}", "-f", link)
    assert "router_di" in log.read_text()


@pytest.mark.slow
def test_the_help_has_the_commands_that_run(macos):
    status, text, _ = run(macos, "keepalive-ctl", "--help")
    assert status == 0
    assert "config" in text
    assert "drain" not in text
    assert "need Linux" in " ".join(text.split())
    portable = {each.name.split()[0] for name in ctl.WORKSTATION_FILES for each in ctl.commands_of(name)}
    assert portable == {each.name.split()[0] for each in ctl.commands()} - ctl.LINUX_COMMANDS


@pytest.mark.sampled
@pytest.mark.parametrize(
    "words",
    ["keepalive-py -n", "keepalive-py --dry-run", "keepalive-ctl status", "keepalive-ctl config import"],
)
def test_the_rest_says_in_one_line_that_it_needs_linux(macos, words):
    status, out, err = run(macos, *words.split())
    assert (status, out, err.count("\n")) == (1, "", 1)
    assert "needs Linux" in err


@pytest.mark.slow
def test_the_kit_says_that_it_needs_linux(macos):
    _, _, err = run(macos, Path(sys.executable).name, "-c", "import keepalive_py.testing")
    assert err.splitlines()[-1].startswith("ImportError: the test kit needs Linux")


@pytest.mark.slow
def test_a_missing_part_of_python_is_named(tmp_path):
    environment = other_hosts.environment(tmp_path, "import sys; sys.modules['_ssl'] = None")
    status, _, err = run(environment, "keepalive-py", "--genhash")
    assert status
    assert err.endswith("was built without the module _ssl: install a complete Python\n")

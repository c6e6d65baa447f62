"""The unit in examples/ is made from the template, and all units restrict their programs."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from keepalive_py.sources.template import rendered
from keepalive_py.system.options import Options
from keepalive_py.system.state_directory import state_directory

ROOT = Path(__file__).resolve().parents[3]
UNITS = sorted((ROOT / "examples" / "systemd").glob("*.service"))
TEMPLATE = ROOT / "templates" / "keepalive-py.service.j2"


@pytest.mark.parametrize("path", UNITS, ids=lambda path: path.name)
def test_each_shipped_unit_is_a_bundled_template_without_values(path: Path) -> None:
    """`keepalive-ctl config render -t NAME.service.j2` prints it, also after an installation with pip."""
    assert (
        rendered(str(ROOT / "keepalive_py/sources/templates" / f"{path.name}.j2"), None, "").text
        == path.read_text()
    )


@pytest.mark.parametrize("path", [*UNITS, TEMPLATE], ids=lambda path: path.name)
def test_every_unit_restricts_calls_files_and_capabilities(path: Path) -> None:
    lines = path.read_text().splitlines()
    settings = {line.partition("=")[0] for line in lines if "=" in line and not line.startswith("#")}
    assert settings >= {
        "CapabilityBoundingSet", "NoNewPrivileges", "ProtectHostname", "ProtectSystem",
        "RestrictNamespaces", "SystemCallArchitectures", "SystemCallFilter", "UMask",
    }  # fmt: skip
    assert "SystemCallErrorNumber=EPERM" in lines  # otherwise an unexpected call kills the daemon


def test_the_drop_in_for_scripts_lifts_each_restriction() -> None:
    restrictions = TEMPLATE.read_text().partition("its scripts may do")[2].partition("[Install]")[0]
    lifted = TEMPLATE.with_name("script-rights.conf.j2").read_text()
    assert (
        {"UMask"} < set(re.findall(r"(?m)^(\w+)=", restrictions)) <= set(re.findall(r"(?m)^(\w+)=", lifted))
    )


@pytest.mark.parametrize("path", UNITS, ids=lambda path: path.name)
def test_a_unit_has_nothing_that_an_old_systemd_misreads(path: Path) -> None:
    text = path.read_text()
    assert len(re.findall("(?m)^CapabilityBoundingSet=", text)) == 1  # it would intersect several
    assert re.findall("(?m)^SystemCallFilter=(.)", text)[0] == "~"  # it ignores the groups that it lacks
    for name in re.findall("(?m)^StateDirectory=(.*)", text):
        variables = dict(re.findall(r"(?m)^Environment=(\w+)=(.*)", text))
        assert state_directory(Options(), variables).path == f"/var/lib/{name}"
        assert state_directory(Options(), variables | {"STATE_DIRECTORY": "/own"}).path == "/own"


@pytest.mark.slow
def test_commands_have_only_options_that_the_systemctl_of_rhel_7_knows() -> None:
    files = [ROOT / "README.md"]
    for directory in ("docs", "examples", "keepalive_py", "packaging"):
        files += [path for path in (ROOT / directory).rglob("*") if path.is_file() and path.suffix != ".pyc"]
    commands = re.findall(
        r"systemctl[ \"][^`|;&)\n]*", "\n".join(f.read_text(errors="replace") for f in files)
    )
    assert set(re.findall(r"--[a-z-]+", " ".join(commands))) <= {
        "--full", "--job-mode", "--kill-who", "--no-ask-password", "--no-block", "--no-legend", "--no-reload",
        "--now", "--property", "--quiet", "--signal",
    }  # fmt: skip

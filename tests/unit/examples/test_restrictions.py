"""The unit in examples/ is made from the template, and all units restrict their programs."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from keepalive_py.sources.template import rendered

ROOT = Path(__file__).resolve().parents[3]
UNITS = sorted((ROOT / "examples" / "systemd").glob("*.service"))
TEMPLATE = ROOT / "templates" / "keepalive-py.service.j2"


def test_the_shipped_unit_is_the_template_without_values() -> None:
    """`keepalive-ctl config render -t templates/keepalive-py.service.j2` prints it."""
    assert (
        rendered(str(TEMPLATE), None, "").text == (ROOT / "examples/systemd/keepalive-py.service").read_text()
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

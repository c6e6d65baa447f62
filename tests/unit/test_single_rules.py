"""Rules that have one home. A second copy would come to differ from it."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

PACKAGE = Path(__file__).resolve().parents[2] / "keepalive_py"
HOMES = {
    "text.py": r'code\("utf-8", "surrogateescape"\)',
    "net.py": r'"ipvs"',
    "system/tls.py": r"ssl\.SSLContext\(|create_default_context\(",
    "config/keywords/forwarding.py": r"Forwarding\.NAT, Forwarding\.FNAT",
    "config/blocks/vrrp/instance.py": r"\.virtual_addresses, \*[\w.]+\.excluded_addresses",
    "system/accounts.py": r"\bget(pw|gr)nam\b",
}


@pytest.mark.sampled
@pytest.mark.parametrize("home", HOMES)
def test_no_other_module_has_the_rule(home):
    found = {
        str(path.relative_to(PACKAGE))
        for path in PACKAGE.rglob("*.py")
        if re.search(HOMES[home], path.read_text())
    }
    assert found == {home}, f"use {home}"

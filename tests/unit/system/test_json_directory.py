"""A directory for a state file can be used without CAP_DAC_OVERRIDE, as by the unit that withdraws."""

from __future__ import annotations

import os
from pathlib import Path

from keepalive_py.system.process import DEFAULT_UMASK
from keepalive_py.system.stored import Format
from keepalive_py.system.stored_files import save


def test_its_owner_can_search_a_new_directory(tmp_path: Path) -> None:
    before = os.umask(DEFAULT_UMASK)
    try:
        save(str(tmp_path / "state"), Format("a.json", 1), {})
    finally:
        os.umask(before)
    assert (tmp_path / "state").stat().st_mode & 0o777 == 0o700

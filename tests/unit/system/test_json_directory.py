"""A directory for a state file can be used without CAP_DAC_OVERRIDE, as by the unit that withdraws."""

from __future__ import annotations

import os
from pathlib import Path

from keepalive_py.system.atomic_write import write_json
from keepalive_py.system.process import DEFAULT_UMASK


def test_its_owner_can_search_a_new_directory(tmp_path: Path) -> None:
    before = os.umask(DEFAULT_UMASK)
    try:
        write_json(tmp_path / "state" / "a.json", {})
    finally:
        os.umask(before)
    assert (tmp_path / "state").stat().st_mode & 0o777 == 0o700

"""The file with the version, which setup.py writes into the checkout."""

import os
import runpy
import shutil
from pathlib import Path

SETUP = Path(__file__).parents[2] / "setup.py"


def test_a_build_rewrites_only_an_outdated_version_file(tmp_path):
    """A daemon that runs from the checkout reads the file at each import, and must not find it empty."""
    (tmp_path / "keepalive_py").mkdir()
    write = runpy.run_path(shutil.copy(SETUP, tmp_path))["write_version_file"]
    file = tmp_path / "keepalive_py/_version.py"

    write.__globals__["version"] = lambda: "1"
    write()
    os.utime(file, (0, 0))
    write()
    assert (file.read_text(), file.stat().st_mtime) == ('__version__ = "1"\n', 0)

    write.__globals__["version"] = lambda: "2"
    write()
    assert file.read_text() == '__version__ = "2"\n'

"""A daemon that a user runs from a checkout leaves no directory that this user cannot enter."""

import os
import py_compile
import stat
import sys

from keepalive_py.system.late_imports import make_cache_directories
from keepalive_py.system.process import DEFAULT_UMASK


def test_an_import_under_the_umask_of_the_daemon_finds_its_directory(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    monkeypatch.setattr(sys, "pycache_prefix", None)
    (package := tmp_path / "inner").mkdir()
    (package / "module.py").touch()

    make_cache_directories(str(tmp_path))
    before = os.umask(DEFAULT_UMASK)
    try:
        py_compile.compile(package / "module.py")
    finally:
        os.umask(before)

    assert (package / "__pycache__").stat().st_mode & stat.S_IXUSR
    assert not (tmp_path / "__pycache__").exists()

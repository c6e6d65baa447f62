"""Notify FIFOs on a real file system."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import pytest
from lab.needs import OTHER_USERS

from keepalive_py.notify.fifo import Fifo, FifoError
from keepalive_py.system.accounts import Account

needs_root = pytest.mark.needs(*OTHER_USERS)


@pytest.fixture
def path(tmp_path: Path) -> str:
    return str(tmp_path / "fifo")


def reader(path: str) -> int:
    return os.open(path, os.O_RDONLY | os.O_NONBLOCK)


def test_lines_reach_a_reader(path: str) -> None:
    fifo = Fifo(path, None)
    descriptor = reader(path)
    fifo.write("VS [10.0.0.1]:tcp:80 UP\n")
    fifo.write("RS [10.0.0.2]:tcp:80 [10.0.0.1]:tcp:80 DOWN\n")
    assert os.read(descriptor, 999) == (
        b"VS [10.0.0.1]:tcp:80 UP\nRS [10.0.0.2]:tcp:80 [10.0.0.1]:tcp:80 DOWN\n"
    )


def test_a_fifo_that_we_made_has_mode_0644_less_the_umask_and_goes_at_the_end(path: str) -> None:
    before = os.umask(0o177)
    try:
        fifo = Fifo(path, None)
    finally:
        os.umask(before)
    assert stat.S_IMODE(os.stat(path).st_mode) == 0o600
    fifo.close()
    assert not os.path.exists(path)


def test_one_that_took_the_place_of_ours_stays(path: str) -> None:
    fifo = Fifo(path, None)
    assert fifo.is_present()
    os.unlink(path)
    os.mkfifo(path, 0o600)
    assert not fifo.is_present()
    fifo.close()
    assert os.path.exists(path)


def test_a_fifo_that_was_there_stays(path: str) -> None:
    os.mkfifo(path, 0o600)
    Fifo(path, None).close()
    assert os.path.exists(path)


@needs_root
def test_it_is_given_to_the_configured_user(path: str) -> None:
    Fifo(path, Account(65534, 1))
    assert (os.stat(path).st_uid, os.stat(path).st_gid) == (65534, 1)


@needs_root
def test_a_fifo_of_another_user_is_not_used(path: str) -> None:
    os.mkfifo(path, 0o600)
    os.chown(path, 1234, 1234)
    with pytest.raises(FifoError, match="another user"):
        Fifo(path, Account(65534, 1))
    Fifo(path, Account(1234, 1)).close()
    assert os.path.exists(path)


def test_other_kinds_of_file_are_not_touched(path: str) -> None:
    Path(path).write_text("precious")
    with pytest.raises(FifoError, match="not a FIFO"):
        Fifo(path, None)
    assert Path(path).read_text() == "precious"


def test_a_symlink_to_a_fifo_is_not_used(path: str) -> None:
    os.mkfifo(path + ".real")
    os.symlink(path + ".real", path)
    with pytest.raises(FifoError):
        Fifo(path, None)


def test_a_directory_that_does_not_exist() -> None:
    with pytest.raises(FifoError, match="Unable to create"):
        Fifo("/nonexistent/fifo", None)


def test_without_a_reader_lines_are_refused(path: str) -> None:
    fifo = Fifo(path, None)
    line = "x" * 99 + "\n"
    with pytest.raises(FifoError, match="is full"):  # noqa: PT012
        for _ in range(3000):  # more than a pipe holds
            fifo.write(line)
    got = os.read(reader(path), 1 << 20)
    assert got == line.encode() * (len(got) // 100)  # never half a line
    fifo.write(line)
    assert fifo.has_unread()

"""Pid files: the lock decides, the pid only informs."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from keepalive_py.system.pidfile import FLOCK, AlreadyRunning, PidFile

HOLD = """
import sys
from keepalive_py.system.pidfile import PidFile
held = PidFile(sys.argv[1])
print("held", flush=True)
sys.stdin.read()
"""


def test_the_pid_and_a_newline_are_written_with_mode_0644_whatever_the_umask(tmp_path: Path) -> None:
    before = os.umask(0o077)
    try:
        pid_file = PidFile(str(tmp_path / "run" / "x.pid"))
    finally:
        os.umask(before)
    pid_file.write(123456)
    pid_file.write(42)
    assert Path(pid_file.path).read_text() == "42\n"
    assert os.stat(pid_file.path).st_mode & 0o777 == 0o644
    pid_file.remove()
    assert list(Path(pid_file.path).parent.iterdir()) == []


def test_a_stale_file_is_taken_over(tmp_path: Path) -> None:
    path = tmp_path / "x.pid"
    path.write_text("1\n")
    pid_file = PidFile(str(path))
    pid_file.write(42)
    assert path.read_text() == "42\n"
    pid_file.remove()


def test_a_reader_finds_the_pid_while_it_is_written_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process that goes into the background and the one that started it write the same pid."""
    path = tmp_path / "a.pid"
    held = PidFile(str(path))
    held.write(1234)
    seen = []
    for name in ("ftruncate", "pwrite"):
        call = getattr(os, name)

        def observed(*arguments: object, call: Callable[..., object] = call) -> None:
            call(*arguments)
            seen.append(path.read_text())

        monkeypatch.setattr(os, name, observed)
    held.write(1234)
    held.remove()
    assert set(seen) == {"1234\n"}


@pytest.mark.slow
def test_a_file_locked_by_another_process_means_already_running(tmp_path: Path) -> None:
    path = str(tmp_path / "x.pid")
    holder = subprocess.Popen(
        [sys.executable, "-c", HOLD, path], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    try:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"held\n"
        with pytest.raises(AlreadyRunning):
            PidFile(path)
    finally:
        holder.communicate(timeout=10)
    PidFile(path).remove()  # the lock went with its owner


def test_the_lock_survives_a_fork_and_the_end_of_the_parent(tmp_path: Path) -> None:
    pid_file = PidFile(str(tmp_path / "x.pid"))
    reading, writing = os.pipe()
    child = os.fork()
    if not child:
        os.close(writing)
        os.read(reading, 1)
        os._exit(0)
    os.close(reading)
    for descriptor in (pid_file.lock, pid_file.descriptor):  # what the end of the parent does
        os.close(descriptor)
    with pytest.raises(AlreadyRunning):
        PidFile(pid_file.path)
    os.close(writing)
    os.waitpid(child, 0)


def test_a_file_that_was_replaced_by_someone_else_is_left_alone(tmp_path: Path) -> None:
    pid_file = PidFile(str(tmp_path / "x.pid"))
    os.unlink(pid_file.path)
    Path(pid_file.path).write_text("7\n")
    pid_file.remove()
    assert Path(pid_file.path).read_text() == "7\n"


def test_a_symlink_is_not_followed(tmp_path: Path) -> None:
    (tmp_path / "x.pid").symlink_to(tmp_path / "shadow")
    with pytest.raises(OSError, match="symbolic"):
        PidFile(str(tmp_path / "x.pid"))


def locked(path: Path, flags: int, kind: int) -> int:
    """A descriptor with this lock. Locks of descriptors conflict also within one process."""
    descriptor = os.open(path, flags)
    fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, FLOCK.pack(kind, os.SEEK_SET, 0, 0, 0))
    return descriptor


def test_a_user_who_can_read_the_pid_file_cannot_prevent_the_start(tmp_path: Path) -> None:
    path = tmp_path / "x.pid"
    path.write_text("1\n")
    reader = locked(path, os.O_RDONLY, fcntl.F_RDLCK)
    pid_file = PidFile(str(path))
    assert os.stat(pid_file.lock_path).st_mode & 0o777 == 0o600
    with pytest.raises(AlreadyRunning):  # the lock holds without the one on the pid file
        PidFile(str(path))
    pid_file.write(7)
    assert path.read_text() == "7\n"
    os.close(reader)
    pid_file.remove()


def test_keepalived_and_older_versions_lock_the_pid_file_itself(tmp_path: Path) -> None:
    path = tmp_path / "x.pid"
    path.write_text("1\n")
    writer = locked(path, os.O_RDWR, fcntl.F_WRLCK)
    with pytest.raises(AlreadyRunning):
        PidFile(str(path))
    assert path.read_text() == "1\n"
    os.close(writer)
    pid_file = PidFile(str(path))
    with pytest.raises(BlockingIOError):  # and they find ours
        locked(path, os.O_RDWR, fcntl.F_WRLCK)
    pid_file.remove()


def test_a_kernel_without_locks_of_descriptors_is_enough(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fcntl, "F_OFD_SETLK", 9999)
    monkeypatch.setattr(fcntl, "F_OFD_GETLK", 9998)
    pid_file = PidFile(str(tmp_path / "x.pid"))
    with pytest.raises(AlreadyRunning):
        PidFile(pid_file.path)
    pid_file.remove()


def test_a_file_that_names_another_process_stays(tmp_path):
    path = tmp_path / "vrrp.pid"
    held = PidFile(str(path))
    held.write(os.getpid())
    path.write_text(f"{os.getppid()}\n")
    held.remove()
    assert list(tmp_path.iterdir()) == [path]

"""Files that are none: whoever reads them must not wait, and not take all the memory there is."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from keepalive_py.config.language.source import MAX_FILE_BYTES, SourceProblem
from keepalive_py.control.http.tokens import BadTokens, read_tokens
from keepalive_py.daemon.reload.reload_time import ReloadTimeFile
from keepalive_py.sources.files import FileSystem
from keepalive_py.sources.template import rendered
from keepalive_py.system.state_directory import StateDirectory


@pytest.fixture
def fifo(tmp_path: Path) -> Path:
    path = tmp_path / "fifo"
    os.mkfifo(path, 0o600)
    return path


def bytes_read() -> int:
    return int(Path("/proc/thread-self/io").read_text().split()[1])


def test_a_fifo_is_no_configuration(fifo: Path) -> None:
    assert FileSystem().read(str(fifo)) is SourceProblem.NOT_REGULAR


@pytest.mark.slow
def test_a_file_that_is_far_too_large_is_not_read(tmp_path: Path) -> None:
    path = tmp_path / "image"
    with path.open("wb") as file:
        file.truncate(MAX_FILE_BYTES + 1)
    assert FileSystem().read(str(path)) is SourceProblem.TOO_LARGE
    os.truncate(path, 2 << 40)
    before = bytes_read()
    assert FileSystem().read(str(path)) is SourceProblem.TOO_LARGE
    assert bytes_read() - before < 2 * MAX_FILE_BYTES


def test_values_of_a_template_are_a_file(fifo: Path, tmp_path: Path) -> None:
    template = tmp_path / "lb.conf.j2"
    template.write_text("text\n")
    trouble = rendered(str(template), str(fifo), "node").error
    assert trouble is not None
    assert "cannot be read: not a regular file" in trouble.summary


def test_tokens_are_a_file(fifo: Path) -> None:
    with pytest.raises(BadTokens, match="not a regular file"):
        read_tokens(str(fifo))


def test_a_time_to_reload_is_a_file(fifo: Path) -> None:
    file = ReloadTimeFile(lambda: None)
    file.set_file(str(fifo), repeat=False)
    file.poll()
    assert file.due is None


def test_what_is_remembered_is_a_file(fifo: Path) -> None:
    said: list[str] = []
    directory = StateDirectory(str(fifo.parent), said.append)
    assert directory.read(fifo.name) is None
    assert "not a regular file" in said[0]


def test_a_pool_that_is_not_written_yet_is_empty() -> None:
    pool = "/var/lib/keepalive_py/registered/no-such-pool.conf"
    assert (FileSystem().glob(pool), FileSystem().read(pool)) == ([pool], b"allow_empty\n")
    assert FileSystem().glob(pool.replace("registered/", "")) == []

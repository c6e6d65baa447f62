"""Several files change as one, wherever the process ends and whichever write fails."""

import errno
import itertools
import os
import stat

import pytest

from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.history import ConfigHistory, load_at_start
from keepalive_py.system import file_changes
from keepalive_py.system.file_changes import FileChange, exchange, require_whole, undo_unfinished
from keepalive_py.system.state_directory import StateDirectory


def service(host, weight=1):
    lines = f"protocol TCP\nlb_algo wrr\nlb_kind DR\nreal_server 10.0.0.1 80 {{\nweight {weight}\n}}\n"
    return f"virtual_server 192.0.2.{host} 80 {{\n{lines}}}\n".encode()


OLD = {"a.conf": service(1), "b.conf": service(2), "d.conf": service(4)}
NEW = {"a.conf": service(1, 5), "c.conf": service(3), "d.conf": service(4, 5)}


class Crash(BaseException):
    """The process ends, so nothing cleans up."""


class Files:
    def __init__(self, directory, monkeypatch):
        self.teams = directory / "teams"
        self.teams.mkdir()
        (directory / "main.conf").write_text("include teams/*.conf\n")
        for name, text in OLD.items():
            (self.teams / name).write_bytes(text)
        self.state = StateDirectory(str(directory / "state"))
        self.options = Options(config_file=str(directory / "main.conf"), state_directory=self.state.path)
        names = sorted({*OLD, *NEW})
        self.changes = {str(self.teams / name): FileChange(OLD.get(name), NEW.get(name)) for name in names}
        self._monkeypatch = monkeypatch
        self._replace = file_changes.replace_content

    def texts(self):
        return {path.name: path.read_bytes() for path in self.teams.iterdir()}

    def fail(self, error, *numbers):
        """Raise after the writes with these numbers, which count from 1."""
        count = itertools.count(1)

        def replace(*arguments, **options):
            self._replace(*arguments, **options)
            if next(count) in numbers:
                raise error

        self._monkeypatch.setattr(file_changes, "replace_content", replace)

    def crash(self, number):
        self.fail(Crash, number)
        with pytest.raises(Crash):
            exchange(self.state, self.changes)
        self.fail(Crash)

    def start(self):
        loaded = load_at_start(self.options)
        return {
            os.path.basename(path): text for path, text in loaded.capture.texts.items() if "/teams/" in path
        }


@pytest.fixture
def files(tmp_path, monkeypatch):
    return Files(tmp_path, monkeypatch)


def test_a_finished_change_stays(files):
    assert exchange(files.state, files.changes)
    assert files.start() == files.texts() == NEW


@pytest.mark.parametrize("number", [1, 2, 3, 4])
def test_a_start_after_a_crash_reads_the_old_files(files, number):
    files.crash(number)
    assert files.texts() != OLD
    assert files.start() == files.texts() == OLD


def test_a_start_may_crash_too(files):
    files.crash(3)
    files.fail(Crash, 1)
    with pytest.raises(Crash):
        files.start()
    assert files.start() == OLD


@pytest.mark.parametrize("left", [b"", b"virtual_ser", b"\0" * 50])
def test_a_file_that_a_power_cut_has_left_incomplete_is_restored(files, left):
    files.crash(3)
    (files.teams / "a.conf").write_bytes(left)
    assert files.start() == OLD


def test_an_edit_after_the_crash_stays(files):
    files.crash(3)
    (files.teams / "a.conf").write_bytes(service(1, 9))
    assert files.start() == {**OLD, "a.conf": service(1, 9)}


def test_a_test_of_the_start_changes_nothing(files):
    files.crash(2)
    before = files.texts()
    load_at_start(files.options, read_only=True)
    assert files.texts() == before


@pytest.mark.parametrize("number", [1, 2, 3, 4])
def test_a_failed_write_undoes_the_earlier_ones(files, number):
    files.fail(OSError(errno.ENOSPC, "No space left on device"), number)
    with pytest.raises(OSError, match="No space"):
        exchange(files.state, files.changes)
    assert files.texts() == OLD


def test_a_concurrent_edit_stays_and_nothing_else_changes(files):
    (files.teams / "d.conf").write_bytes(b"")
    assert not exchange(files.state, files.changes)
    assert files.start() == {**OLD, "d.conf": b""}


async def test_files_that_cannot_be_restored_are_not_run_until_they_are(files):
    await ConfigHistory(files.state, 5).save(load_at_start(files.options), 1.0)
    files.crash(3)
    files.fail(OSError(errno.EROFS, "Read-only file system"), 1, 2)
    assert files.start() == OLD != files.texts()
    with pytest.raises(OSError, match="Read-only"):
        require_whole(files.state)
    require_whole(files.state)
    assert files.texts() == OLD


def test_several_files_need_a_state_directory_and_one_does_not(files):
    with pytest.raises(OSError, match="--state-directory"):
        exchange(StateDirectory(""), files.changes)
    assert files.texts() == OLD
    assert exchange(StateDirectory(""), dict([files.changes.popitem()]))
    undo_unfinished(StateDirectory(""))
    assert files.texts() == {**OLD, "d.conf": NEW["d.conf"]}


def test_a_new_directory_can_be_entered_whatever_the_umask(files):
    path = files.teams / "new" / "e.conf"
    before = os.umask(0o177)
    try:
        exchange(files.state, {str(path): FileChange(None, service(5))})
    finally:
        os.umask(before)
    assert [stat.S_IMODE(each.stat().st_mode) for each in (path.parent, path)] == [0o755, 0o600]


@pytest.mark.parametrize("text", [b"$WORD=Xyzzy\n", b"-----BEGIN PRIVATE KEY-----\n", b"word: Xyzzy\n"])
def test_only_its_owner_reads_a_new_file_and_an_old_one_keeps_its_mode(files, text):
    old, new = files.teams / "a.conf", files.teams / "new"
    old.chmod(0o664)
    exchange(files.state, {str(old): FileChange(OLD["a.conf"], text), str(new): FileChange(None, text)})
    assert [stat.S_IMODE(each.stat().st_mode) for each in (old, new)] == [0o664, 0o600]

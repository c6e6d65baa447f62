"""Change several configuration files as one: all of them or none, also across a crash.

A single file is replaced atomically. For more, a *journal* with their old and new texts is first saved in the
state directory. It is removed when all new texts are on the disk. Whoever finds a journal puts the old texts
back before reading any of the files: a start calls `undo_unfinished`, and a running daemon `require_whole`.

All functions block, and raise OSError.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import stat
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from keepalive_py.sources.files import content_of
from keepalive_py.system import log
from keepalive_py.system.atomic_write import write_atomic
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, typed
from keepalive_py.system.stored_files import make_directory
from keepalive_py.text import decode_text, encode_text

__all__ = ["FileChange", "exchange", "require_whole", "text_of", "undo_unfinished"]

DIRECTORY: Final = "file_change"  # in the state directory; it is locked while it has a journal in use
JOURNAL: Final = Format(f"{DIRECTORY}/journal.json", 1)
NEW_FILE_MODE: Final = 0o600  # any text may be a secret, such as a key or the value of a variable
NEW_DIRECTORY_MODE: Final = 0o755

_unfinished: set[str] = set()  # the state directories whose journal this process has failed to undo


class FileChange(NamedTuple):
    """The texts of a file. None stands for no file."""

    before: bytes | None
    after: bytes | None


def text_of(path: str) -> bytes | None:
    """Return None if there is no such file."""
    try:
        return content_of(path)
    except FileNotFoundError:
        return None


def exchange(state: StateDirectory, changes: Mapping[str, FileChange]) -> bool:
    """Make all changes, or none. Return False if somebody else has edited one of the files meanwhile."""
    if len(changes) <= 1:
        return _write_all(changes, durable=True)
    if not state:
        raise OSError(errno.ENOTSUP, "several files change as one only with --state-directory", min(changes))
    with _locked(state):
        try:
            if not state.save(JOURNAL, {"files": {path: _as_json(each) for path, each in changes.items()}}):
                raise OSError(errno.EIO, state.error or "the disk does not answer", _journal_path(state))
            is_done = _write_all(changes, durable=False)
            if is_done:
                _flush(changes)
                _drop_journal(state)
        except OSError:
            _undo(state, changes)
            raise
        if not is_done:
            _undo(state, changes)
    return is_done


def undo_unfinished(state: StateDirectory) -> None:
    """Put back the files of a change that has not ended, if there is one."""
    if state.load(JOURNAL, _parse) is not None:
        _unfinished.add(state.path)
        with _locked(state):  # the journal may be that of a daemon which still runs
            if changes := state.load(JOURNAL, _parse):
                log.event(f"A change of {len(changes)} files was interrupted: they get their old texts back")
                _undo(state, changes, may_be_cut=True)
    _unfinished.discard(state.path)


def require_whole(state: StateDirectory) -> None:
    """Like `undo_unfinished`, but the disk is touched only after an undo has failed."""
    if state.path in _unfinished:
        undo_unfinished(state)


def _write_all(changes: Mapping[str, FileChange], *, durable: bool) -> bool:
    for path, change in changes.items():
        present = text_of(path)
        if present not in change:
            return False
        if present != change.after:
            replace_content(path, change.after, durable=durable)
    return True


def _undo(state: StateDirectory, changes: Mapping[str, FileChange], *, may_be_cut: bool = False) -> None:
    """Restore the old texts, and drop the journal. A third text is an operator's later edit, and stays."""
    _unfinished.add(state.path)
    restored = []
    for path, (before, after) in changes.items():
        present = text_of(path) if os.path.isfile(path) else None
        # A power cut can leave only the beginning of a text that was not flushed, or zeros in its place.
        is_cut = present is not None and any(
            text.startswith(present.rstrip(b"\0")) for text in (before, after) if text is not None
        )
        if present != before and (present == after or (is_cut and may_be_cut)):
            replace_content(path, before, durable=False)
            restored.append(path)
    _flush(restored)
    _drop_journal(state)
    _unfinished.discard(state.path)


def replace_content(path: str, content: bytes | None, *, durable: bool) -> None:
    """Write a file, or with None remove it. It keeps its mode and owner, and a link to it stays."""
    if content is None:
        os.unlink(path)
        if durable:
            _flush([path])
        return
    try:
        status = os.stat(path)
        mode, owner = stat.S_IMODE(status.st_mode), (status.st_uid, status.st_gid)
    except FileNotFoundError:
        mode, owner = NEW_FILE_MODE, None
        make_directory(os.path.dirname(path), NEW_DIRECTORY_MODE)
    target = os.path.realpath(path) if os.path.islink(path) else path
    write_atomic(target, content, mode=mode, owner=owner, durable=durable)


def _flush(paths: Iterable[str]) -> None:
    """Wait until the disk has the files and their names. That is far quicker after all writes than after
    each."""
    targets = [os.path.realpath(path) if os.path.islink(path) else path for path in paths]
    for path in (*targets, *set(map(os.path.dirname, targets))):
        with contextlib.suppress(FileNotFoundError), _opened(path) as descriptor:
            try:
                os.fsync(descriptor)
            except OSError as error:
                if error.errno != errno.EINVAL:  # some file systems cannot flush a directory
                    raise OSError(error.errno, error.strerror, path) from None


def _drop_journal(state: StateDirectory) -> None:
    """A journal that is left would undo the change at the next start, so a failure must not pass."""
    state.remove(JOURNAL.name)
    path = _journal_path(state)
    if os.path.exists(path):
        raise OSError(errno.EIO, "it cannot be removed", path)
    _flush([path])


def _journal_path(state: StateDirectory) -> str:
    return f"{state.path}/{JOURNAL.name}"


@contextlib.contextmanager
def _locked(state: StateDirectory) -> Iterator[None]:
    directory = f"{state.path}/{DIRECTORY}"
    make_directory(state.path)
    make_directory(directory)
    with _opened(directory) as descriptor:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        try:
            yield
        finally:
            fcntl.flock(descriptor, fcntl.LOCK_UN)  # a forked child may have the descriptor too


@contextlib.contextmanager
def _opened(path: str) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _as_json(change: FileChange) -> list[str | None]:
    return [None if text is None else decode_text(text) for text in change]


def _parse(saved: Json) -> dict[str, FileChange]:
    return {
        path: FileChange(*(None if text is None else encode_text(typed(text, str)) for text in texts))
        for path, texts in typed(saved["files"], dict).items()
    }

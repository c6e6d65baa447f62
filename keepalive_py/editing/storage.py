"""The files of an editing session: their original and edited contents, and their atomic replacement.

`session` puts its edits into `Storage.edited`. The *side file* is the optional keepalive_py.conf beside the
main file, for the settings that keepalived does not know.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shlex
import signal
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from keepalive_py.config.build import SIDE_FILE
from keepalive_py.config.language.characters import wide_encoding
from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.language.source import SourceProblem, directory_of, join
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.candidate import CandidateVersion
from keepalive_py.daemon.reload.loading import main_of, node_of, source_of
from keepalive_py.editing.errors import EditError, FilesChanged
from keepalive_py.sources.checkout import CheckoutFiles
from keepalive_py.sources.files import FileSystem
from keepalive_py.sources.rendered import Rendered
from keepalive_py.system.atomic_write import OWNER_NOT_KEPT, attributes_of, write_atomic
from keepalive_py.system.shared_texts import SharedTexts
from keepalive_py.text import decode_text

__all__ = ["NodeFiles", "Storage"]

# The text that a missing side file is taken to have, and so the first line of a new one.
NEW_SIDE_FILE: Final = "# Settings of keepalive-py that keepalived does not know.\n"
Content = bytes | SourceProblem  # the bytes of a file, or why it cannot be read


class Storage:
    """The contents of all files that a session has read.

    `original` has each file as it was first read, and `edited` its new content. Both are keyed by real path,
    so a symbolic link stays a link. `names` has the path by which the configuration names each file.
    """

    def __init__(self) -> None:
        self.original: dict[str, Content] = {}
        self.edited: dict[str, bytes] = {}
        self.names: dict[str, str] = {}

    def read(self, path: str) -> Content:
        real = real_path(path)
        if real not in self.original:
            self.original[real] = FileSystem().read(path)
            self.names[real] = path
        return self.edited.get(real, self.original[real])

    def changed(self) -> dict[str, bytes]:
        """Return the contents that differ from the originals.

        A missing side file that has got settings and lost them again counts as unchanged, so it is not
        created.
        """
        changed = {}
        for path, content in self.edited.items():
            original = self.original[path]
            unchanged = NEW_SIDE_FILE.encode() if original is SourceProblem.MISSING else original
            if content != unchanged:
                changed[path] = content
        return changed

    def save(self, contents: Mapping[str, bytes], main: str) -> None:
        """Replace the files in the order of `contents`. If one fails, restore the earlier ones.

        The caller holds the `EditLock`. A new file gets the owner and mode of the file `main`. Raises
        EditError, and FilesChanged.
        """
        if name := self.changed_on_disk():  # the result was validated with all files, so each one counts
            raise FilesChanged(f"{name} has changed since it was read: make the edit again")
        written: list[str] = []
        with _uninterrupted():
            try:
                for path, content in contents.items():
                    os.makedirs(os.path.dirname(path), exist_ok=True)
                    _replace(path, content, path if os.path.exists(path) else main)
                    written.append(path)
            except OSError as error:
                self._restore(written)
                raise EditError(
                    f"cannot replace {error.filename}: {error.strerror}; no file has changed{_remedy(error)}"
                ) from None
        self.original.update(contents)
        self.edited.clear()

    def changed_on_disk(self) -> str | None:
        """Return the name of a file that another program has changed since it was read, if there is one."""
        for path, content in self.original.items():
            name = self.names[path]
            if real_path(name) != path or FileSystem().read(name) != content:
                return name
        return None

    def copy(self) -> Storage:
        other = Storage()
        other.original, other.edited, other.names = dict(self.original), dict(self.edited), dict(self.names)
        return other

    def _restore(self, paths: Iterable[str]) -> None:
        for path in paths:
            content = self.original[path]
            if isinstance(content, bytes):
                _replace(path, content, path)
            else:
                os.unlink(path)


def real_path(path: str) -> str:
    """Resolve symbolic links. A path with a NUL, which a broken include can have, would raise ValueError."""
    return path if "\0" in path else os.path.realpath(path)


def _replace(path: str, content: bytes, model: str) -> None:
    """Write a file with the owner, mode and attributes of `model`. Raises OSError if one cannot be kept."""
    status = os.stat(model)
    # The rename that replaces a file needs only the directory's permission. Respect a read-only file anyway.
    if path == model and not os.access(path, os.W_OK):
        number = errno.EROFS if os.statvfs(path).f_flag & os.ST_RDONLY else errno.EACCES
        raise OSError(number, os.strerror(number), path)
    write_atomic(
        path,
        content,
        mode=status.st_mode & 0o7777,
        owner=(status.st_uid, status.st_gid),
        attributes=attributes_of(model),
        durable=True,
    )


def _remedy(error: OSError) -> str:
    if (error.strerror or "").startswith(OWNER_NOT_KEPT):
        command = f"chown {os.geteuid()}:{os.getegid()} {shlex.quote(error.filename)}"
        return f". Edit it as root, or have root run `{command}`"
    if error.errno == errno.EROFS:
        return ". Edit the file from which it is mounted, such as the ConfigMap, or a copy with -f"
    if error.errno == errno.EBUSY:
        return ". A file that is mounted alone cannot be replaced: mount its directory instead"
    return ""


@contextlib.contextmanager
def _uninterrupted() -> Iterator[None]:
    """Delay the signals by which a job is cancelled, so that it does not end between two files."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP))
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


class NodeFiles:
    """The parser's `Source` of files for one node, which returns the edited texts from `storage`.

    `main` and `side` are the paths of the main file and the side file. `rendered` is set if the main file
    comes from a template.
    """

    def __init__(self, options: Options, storage: Storage) -> None:
        self.storage = storage
        self._source = source_of(options)
        self._checkout = None if options.checkout is None else CheckoutFiles(options.checkout)
        self.rendered = self._source if isinstance(self._source, Rendered) else None
        self.main = main_of(options, self._source)
        self.side = options.extra_file or join(directory_of(self.main), SIDE_FILE)
        # Without `random=`, the preprocessor's random numbers are fixed, so two readings can be compared.
        self.read_options = ReadOptions(
            config_id=node_of(options), environment=dict(os.environ), directory=os.getcwd()
        )

    def read(self, path: str) -> Content:
        return self._source.read(path) if self.is_rendered(path) else self.storage.read(self._local(path))

    def glob(self, pattern: str) -> list[str]:
        paths = self._source.glob(pattern)
        original = self.storage.original
        new = {path for path in self.storage.edited if original[path] is SourceProblem.MISSING}
        if new and (new := new - {self.identity(self.side)}):
            local = pattern if self._checkout is None else self._checkout.pattern(pattern)
            return sorted(
                {*paths, *CandidateVersion(SharedTexts(dict.fromkeys(new, b""))).own_matches(local)}
            )
        return paths

    def _local(self, path: str) -> str:
        """Return where a file is on the disk: in a checkout, /etc/keepalived stands for that directory."""
        return path if self._checkout is None else self._checkout.path(path)

    def identity(self, path: str) -> str:
        """Return the key of a file in `Storage`, which is the same for all paths to it."""
        return real_path(self._local(path))

    def is_rendered(self, path: str) -> bool:
        return self.rendered is not None and path == self.main

    def original_span(self, span: Span) -> Span:
        """Map a position in the rendered main file to its position in the template, if there is one."""
        return span if self.rendered is None else self.rendered.place(span)

    def text(self, path: str) -> str:
        content = self.read(path)
        if content is SourceProblem.MISSING and path == self.side:
            return NEW_SIDE_FILE
        if isinstance(content, SourceProblem):
            raise EditError(f"{path} cannot be edited: it is {content.value}")
        if encoding := wide_encoding(content):
            raise EditError(f"{path} is in {encoding}: save it as UTF-8")
        return decode_text(content)

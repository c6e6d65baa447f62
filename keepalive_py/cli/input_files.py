"""Input files of commands. Standard input (`-`) and pipes, such as <(…) of a shell, can be read only once."""

from __future__ import annotations

import errno
import os
import stat
import sys
from pathlib import Path
from typing import BinaryIO, Final

from keepalive_py.config.language.source import MAX_FILE_BYTES, SourceProblem
from keepalive_py.sources.files import FileSystem
from keepalive_py.sources.rendered import BUNDLED
from keepalive_py.text import decode_text, encode_text

BUNDLED_TEMPLATES: Final = Path(BUNDLED)


def read_input(file: str) -> str:
    """Return the text of a file, or of standard input for `-`. Raises OSError."""
    if file == "-":
        if sys.stdin is None:
            raise OSError(errno.EBADF, "standard input is closed")
        return read_limited(sys.stdin.buffer)
    with open(file, "rb") as stream:
        return read_limited(stream)


def read_limited(stream: BinaryIO) -> str:
    """Read a stream. Raises OSError if it is too large for a configuration, such as a device."""
    content = stream.read(MAX_FILE_BYTES + 1)
    if len(content) > MAX_FILE_BYTES:
        raise OSError(errno.EFBIG, f"{SourceProblem.TOO_LARGE.value}")
    return decode_text(content)


def register_stdin(file: str) -> None:
    """If `file` is standard input or a pipe, read it now and cache the content in `FileSystem.piped`.

    It is needed more than once: by the parser, and for the source lines in diagnostics. An error is cached
    too, so that the parser reports it as for any other file.
    """
    if file == "-" or is_pipe(file):
        try:
            FileSystem.piped[file] = encode_text(read_input(file))
        except OSError as error:
            is_large = error.errno == errno.EFBIG
            FileSystem.piped[file] = SourceProblem.TOO_LARGE if is_large else SourceProblem.UNREADABLE


def is_pipe(file: str) -> bool:
    try:
        return stat.S_ISFIFO(os.stat(file).st_mode)
    except (OSError, ValueError):
        return False

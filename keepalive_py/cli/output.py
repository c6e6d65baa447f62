"""Standard output and standard error of `keepalive-py` and `keepalive-ctl`.

`safe_output` is entered once, in the `main` of each program. Everything printed then, including argparse's
messages and tracebacks, passes through `SafeStream`. It lets only line ends, tabs and our own colours reach
the terminal, so no command has to escape foreign text (tests/unit/test_architecture.py checks that there is
no other way).
"""

from __future__ import annotations

import contextlib
import re
import sys
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any, Final, TextIO, cast

from keepalive_py.cli.terminal import Colorizer
from keepalive_py.config.language.diagnostics import Diagnostic
from keepalive_py.printable import printable
from keepalive_py.sources.files import FileSystem
from keepalive_py.text import encode_text

__all__ = ["clear_screen", "print_diagnostics", "safe_output", "unexpected", "write_document"]

KEPT_CHARACTERS: Final = "\n\t"
# The colours that `Colorizer` and `config.tools.render` write.
COLOUR: Final = re.compile(r"(\x1b\[(?:0|1|3[1-6]|90|1;3[1-6])m)")
# The length of `_recent_streams`.
KEPT_STREAMS: Final = 256
CLEAR: Final = "\x1b[H\x1b[2J"


class SafeStream:
    """A text stream that escapes control characters. On a terminal, the colours of COLOUR pass unchanged."""

    def __init__(self, stream: TextIO) -> None:
        self.stream = stream
        self.colours = stream.isatty()

    def write(self, text: str) -> int:
        self.stream.write(self.escape(text))
        return len(text)

    def escape(self, text: str) -> str:
        if text.replace("\n", "").isprintable():
            return text
        if not self.colours:
            return escape_lines(text)
        pieces = COLOUR.split(text)  # every second piece is a colour
        pieces[::2] = map(escape_lines, pieces[::2])
        return "".join(pieces)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.stream, name)


def escape_lines(text: str) -> str:
    """Escape all control characters except tabs and line ends (LF and CRLF).

    A carriage return alone is escaped, because it would let a text overwrite its line.
    """
    return "\r\n".join(printable(line, limit=None, keep=KEPT_CHARACTERS) for line in text.split("\r\n"))


# Keeps the wrappers alive after `safe_output` has ended. In Python 3.11, `print` holds no reference to
# sys.stdout. So a program that runs `main` beside other threads would crash if a wrapper were freed while
# another thread prints to it.
_recent_streams: deque[SafeStream] = deque(maxlen=KEPT_STREAMS)


def _make_safe(stream: TextIO) -> TextIO:
    safe = SafeStream(stream)
    _recent_streams.append(safe)
    return cast(TextIO, safe)


@contextlib.contextmanager
def safe_output() -> Iterator[None]:
    """Escape printed text until the end of the block. A closed stream (None) stays closed."""
    with contextlib.ExitStack() as stack:
        if sys.stdout is not None:
            stack.enter_context(contextlib.redirect_stdout(_make_safe(sys.stdout)))
        if sys.stderr is not None:
            stack.enter_context(contextlib.redirect_stderr(_make_safe(sys.stderr)))
        yield


def clear_screen() -> None:
    """Clear the terminal with the next write. Do nothing if the output is not a terminal."""
    if sys.stdout.isatty():
        # Bypass the wrapper, which would escape the sequence.
        stream = sys.stdout.stream if isinstance(sys.stdout, SafeStream) else sys.stdout
        stream.write(CLEAR)


def write_document(text: str) -> None:
    """Write the content of a file, such as a configuration: byte for byte, unless it goes to a terminal."""
    if sys.stdout.isatty():
        sys.stdout.write(text)
        return
    sys.stdout.flush()
    sys.stdout.buffer.write(encode_text(text))


def print_diagnostics(diagnostics: Iterable[Diagnostic], out: TextIO) -> None:
    """Print each diagnostic with its source line and a caret, in colour on a terminal."""
    from keepalive_py.config.tools.render import SourceLines, render_text

    lines = SourceLines(FileSystem())
    color = Colorizer(out).on
    for diagnostic in diagnostics:
        print(render_text(diagnostic, lines, color), file=out)


def unexpected(error: Exception) -> str:
    """Describe an exception that reached the end of a program."""
    if isinstance(error, ModuleNotFoundError) and error.name in sys.stdlib_module_names:
        return f"{sys.executable} was built without the module {error.name}: install a complete Python"
    return f"internal error: {type(error).__name__}: {error}"

"""Read a configuration from another directory than /etc/keepalived, such as a checkout of its repository.

A configuration names its includes and scripts by their installed paths. To check it before it is installed,
paths below /etc/keepalived or /usr/local/etc/keepalived are redirected into that directory.
"""

from __future__ import annotations

import os
import re
from dataclasses import replace
from typing import Final

from keepalive_py.config.language.diagnostics import Diagnostic
from keepalive_py.config.language.source import Source, SourceProblem
from keepalive_py.config.preprocess.includes import escaped
from keepalive_py.config.schema.value_types import Script
from keepalive_py.sources.files import FileSystem

__all__ = ["CONFIG_DIRECTORY", "CheckoutFiles", "is_installed", "is_lost_include"]

CONFIG_DIRECTORY: Final = "/etc/keepalived"
INSTALLED: Final = re.compile(rf"(?:/usr/local)?{CONFIG_DIRECTORY}(/.*|)", re.DOTALL)


def is_installed(path: str) -> bool:
    return INSTALLED.fullmatch(os.path.abspath(path)) is not None


def is_lost_include(diagnostic: Diagnostic) -> bool:
    """Tell whether an include from /etc/keepalived could not be read."""
    return diagnostic.is_loss and any(CONFIG_DIRECTORY in path for path in diagnostic.paths)


class CheckoutFiles:
    """A `Source` that reads from `directory` instead of /etc/keepalived.

    `reaches=True` turns the redirection off, so that paths reach the real /etc/keepalived. The test kit sets
    it when a test has declared that directory as its own.
    """

    def __init__(self, directory: str, *, reaches: bool = False) -> None:
        self.directory = directory
        self._reaches = reaches
        self._files: Source = FileSystem()

    def path(self, path: str) -> str:
        """Return the path to open for a path that the configuration names."""
        return self._below(self.directory, path)

    def script(self, script: Script) -> Script:
        argv = tuple(map(self.path, script.argv))
        return script if argv == script.argv else replace(script, argv=argv)

    def pattern(self, pattern: str) -> str:
        return self._below(escaped(self.directory), pattern)

    def _below(self, directory: str, path: str) -> str:
        """Replace a leading /etc/keepalived in `path` with `directory`. Other paths stay as they are."""
        if self._reaches or INSTALLED.fullmatch(self.directory):
            return path
        # `normpath` alone would keep two leading slashes.
        match = INSTALLED.fullmatch(os.path.normpath(re.sub("/+", "/", path)))
        return directory + match[1] if match else path

    def read(self, path: str) -> bytes | SourceProblem:
        return self._files.read(self.path(path))

    def glob(self, pattern: str) -> list[str]:
        return self._files.glob(self.pattern(pattern))

"""The reader of all files with passwords, keys and tokens."""

from __future__ import annotations

import codecs
import contextlib
import errno
import os
import stat
from dataclasses import dataclass, field
from typing import Final

from keepalive_py.config.language.diagnostics import Diagnostic, Severity, Span
from keepalive_py.config.secret import Secret

__all__ = ["SecretFile", "read_secret"]

MAX_BYTES: Final = 65536


@dataclass(frozen=True, slots=True)
class SecretFile:
    """A file with a secret. `exposure` says how other users can access it; "" if they cannot."""

    path: str
    exposure: str
    content: bytes = field(repr=False)

    @property
    def secret(self) -> Secret:
        """The text without a byte order mark and the last line ends. Blanks stay: they may be meant."""
        text = self.content.decode("utf-8-sig", "surrogateescape")
        if self.content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
            with contextlib.suppress(UnicodeDecodeError):
                text = self.content.decode("utf-16")
        return Secret(text.rstrip("\r\n"))

    @property
    def blanks(self) -> str:
        """A warning that the secret begins or ends with white space; "" if it does not."""
        text = self.secret.text
        if text != text.rstrip():
            verb = "ends"
        elif text != text.lstrip():
            verb = "begins"
        else:
            return ""
        return f"the secret in {self.path} {verb} with a blank, which counts as a part of it"

    def warnings(self, where: Span | None) -> list[Diagnostic]:
        return (
            [Diagnostic(Severity.WARNING, "secret-blank", self.blanks, where, loses=False)]
            if self.blanks
            else []
        )


def read_secret(path: str, most: int = MAX_BYTES, *, must_be_private: bool = True) -> SecretFile:
    """Read a regular file of up to `most` bytes. Raises OSError, whose `strerror` is for the operator.

    With `must_be_private`, the file must belong to root or to this process's user, and give no rights to its
    group or to others. Without it, such rights are only reported in `exposure` of the result.
    """
    if "\0" in path or not stat.S_ISREG(os.stat(path).st_mode):  # opening a device can have effects
        raise OSError(errno.EINVAL, "not a regular file", path)
    with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC), "rb") as stream:
        status = os.fstat(stream.fileno())
        # The extra byte reveals a file that is too large. A non-blocking read can return None.
        content = stream.read(most + 1) or b""
    exposure = ""
    if status.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
        exposure = f"other users may access it (mode {status.st_mode & 0o777:o}); run chmod 600 on it"
    if must_be_private and status.st_uid not in (0, os.geteuid()):
        raise OSError(errno.EPERM, "owned by another user", path)
    if must_be_private and exposure:
        raise OSError(errno.EPERM, exposure, path)
    if len(content) > most:
        size = f"{most >> 20} MB" if most >> 20 else f"{most} bytes"
        raise OSError(errno.EFBIG, f"larger than {size}", path)
    return SecretFile(path, exposure and f"{path}: {exposure}", content)

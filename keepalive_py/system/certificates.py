"""When the certificate of one of our listeners ends.

The module `ssl` does not show the dates of a file, so this reads them from the DER form (RFC 5280, 4.1).
"""

from __future__ import annotations

import base64
import calendar
import re
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from keepalive_py.problem import Problem

__all__ = ["Validity", "read_validity"]

WARNING_TIME: Final = 14 * 86400  # s before the end
# Of its life. A short-lived certificate that is renewed in time never gets so far.
WARNING_SHARE: Final = 0.2
PEM: Final = re.compile(rb"-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----([^-]*)")
SEQUENCE: Final = 0x30
UTC_TIME: Final = 0x17  # has a year of two digits
LONG_LENGTH: Final = 0x80


class Validity(NamedTuple):
    """The first and the last moment of the certificate in a file, as Unix time."""

    path: str
    begins_at: int
    ends_at: int

    def problems(self, listener: str) -> Iterator[Problem]:
        left = self.ends_at - time.time()
        if left < min(WARNING_TIME, WARNING_SHARE * (self.ends_at - self.begins_at)):
            what = f"the certificate of {listener} {'ends soon' if left > 0 else 'has ended'}"
            evidence = time.strftime("its end is %Y-%m-%d %H:%M UTC", time.gmtime(self.ends_at))
            yield Problem("certificate_expires", what, self.path, evidence, "renew it, and reload")


def read_validity(path: str) -> Validity | None:
    """Return that of the first certificate in a PEM file, or None if it has none. Blocks; raises OSError."""
    found = PEM.search(Path(path).read_bytes())
    if found is None:
        return None
    try:
        _, certificate = next(_elements(base64.b64decode(found[1])))
        _, signed_part = next(_elements(certificate))
        _algorithm, _issuer, validity, *_ = (part for tag, part in _elements(signed_part) if tag == SEQUENCE)
        begins_at, ends_at = (_unix_time(*element) for element in _elements(validity))
    except (ValueError, IndexError, StopIteration):
        return None
    return Validity(path, begins_at, ends_at)


def _elements(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and the content of each element."""
    while der:
        tag, length, start = der[0], der[1], 2
        if length & LONG_LENGTH:
            start += length - LONG_LENGTH
            length = int.from_bytes(der[2:start])
        yield tag, der[start : start + length]
        der = der[start + length :]


def _unix_time(tag: int, text: bytes) -> int:
    if tag == UTC_TIME:
        text = (b"20" if text < b"50" else b"19") + text
    return calendar.timegm(time.strptime(text.decode(), "%Y%m%d%H%M%SZ"))

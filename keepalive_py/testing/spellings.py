"""Match the names and words that a test writes against known ones, and build the error for a typo. Pure."""

from __future__ import annotations

import difflib
import enum
import re
from collections.abc import Collection, Set
from typing import Final

from keepalive_py.health.messages.spellings import canonical, service_name, spellings

__all__ = [
    "UnknownName",
    "address_name",
    "advice",
    "canonical",
    "choose",
    "service_name",
    "spellings",
    "unknown",
]

MAX_LISTED: Final = 20


class UnknownName(LookupError, ValueError, AssertionError):
    """A name in a test that can never match, usually a typo.

    It has three bases so that a test can catch it as any of them.
    """


def advice(name: object, known: Collection[str]) -> str:
    """Return " (did you mean X?)" for the nearest known name, or ""."""
    by_lower_case = {word.lower(): word for word in known}
    near = difflib.get_close_matches(str(name).lower(), by_lower_case, 1, cutoff=0.5)
    return f" (did you mean {by_lower_case[near[0]]}?)" if near else ""


def unknown(
    subject: str, name: object, known: Collection[str], title: str = "the configuration has"
) -> UnknownName:
    """Return the error "no SUBJECT NAME; TITLE: KNOWN NAMES", which suggests the nearest name."""
    names = sorted(known) if isinstance(known, Set) else list(known)
    listed = ", ".join(names[:MAX_LISTED]) + (", …" if len(names) > MAX_LISTED else "")
    return UnknownName(f"no {subject} {name}; {title}: {listed or 'none'}{advice(name, names)}")


def choose(subject: str, name: object, known: Collection[str]) -> str:
    """Return the known word that is meant, in any case and with any separator. Raises UnknownName."""
    text = str(name.value if isinstance(name, enum.Enum) else name)
    if text in known:
        return text
    for word in known:
        if re.split("[-_ ]", word.lower()) == re.split("[-_ ]", text.strip().lower()):
            return word
    raise unknown(subject, text, known, "possible")


def address_name(name: object) -> str:
    """Return the address of a line such as `192.0.2.10/24 dev eth0`."""
    return canonical(re.split(r"/| dev | on ", str(name).strip())[0])

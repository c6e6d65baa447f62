"""SHA-256 that does not load OpenSSL, which takes 3 MB in a daemon that has no other use for it."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterable
from typing import Final

__all__ = ["sha256_hex"]

BUILT_IN: Final = "_sha256" if sys.version_info < (3, 12) else "_sha2"


def sha256_hex(parts: Iterable[bytes]) -> str:
    """Use `hashlib` if it is loaded: it is five times as fast, and lets other threads run."""
    try:
        digest = importlib.import_module("hashlib" if "hashlib" in sys.modules else BUILT_IN).sha256()
    except ImportError:  # a build of Python may leave its own out
        digest = importlib.import_module("hashlib").sha256()
    for part in parts:
        digest.update(part)
    return str(digest.hexdigest())

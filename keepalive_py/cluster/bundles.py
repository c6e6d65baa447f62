"""The content of a version that has several files. That of a single file is just its text."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from keepalive_py.system.stored import Format, Json, typed
from keepalive_py.text import decode_text, encode_text

__all__ = ["Bundle", "is_bundle"]

MARK: Final = b"\0bundle\0"  # no configuration begins with it
VALUE: Final = Format("bundle", 1)


def is_bundle(content: bytes) -> bool:
    return content.startswith(MARK)


class Bundle(NamedTuple):
    """The `config_file` lines of the node that has published a version, and the files that they matched.

    A name or pattern below the directory of the main file is relative to it, so the nodes may keep their
    files in different places.
    """

    patterns: tuple[str, ...]
    files: Mapping[str, bytes]

    def encode(self) -> bytes:
        """The same patterns and files give the same content, and so the same digest."""
        files = {name: decode_text(text) for name, text in sorted(self.files.items())}
        return MARK + VALUE.encode({"patterns": sorted(self.patterns), "files": files}).encode()

    @classmethod
    def decode(cls, content: bytes) -> Bundle:
        """Raises Unreadable."""
        return VALUE.decode(content.removeprefix(MARK), _parse)


def _parse(value: Json) -> Bundle:
    return Bundle(
        tuple(typed(pattern, str) for pattern in typed(value["patterns"], list)),
        {name: encode_text(typed(text, str)) for name, text in typed(value["files"], dict).items()},
    )

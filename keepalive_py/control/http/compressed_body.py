"""A large response that waits in little memory until its clients have read it."""

from __future__ import annotations

import zlib
from collections.abc import Iterator


class CompressedBody:
    """Iteration yields the chunks as they were appended. `size` is the sum of their lengths."""

    def __init__(self, *parts: CompressedBody) -> None:
        self._blocks: list[bytes] = [block for part in parts for block in part._blocks]
        self.size: int = sum(part.size for part in parts)

    def append(self, chunk: bytes) -> None:
        self._blocks.append(zlib.compress(chunk, 1))
        self.size += len(chunk)

    def __iter__(self) -> Iterator[bytes]:
        return map(zlib.decompress, self._blocks)

"""Keeps a large response compressed in memory until its clients have read it."""

from __future__ import annotations

import zlib
from collections.abc import Iterator


class CompressedBody:
    """The body of a response, with each chunk compressed separately. It begins with the chunks of `parts`.

    Iteration yields the chunks as they were appended. `size` is the sum of their uncompressed lengths.
    """

    def __init__(self, *parts: CompressedBody) -> None:
        self._blocks: list[bytes] = [block for part in parts for block in part._blocks]
        self.size: int = sum(part.size for part in parts)

    def append(self, chunk: bytes) -> None:
        self._blocks.append(zlib.compress(chunk, 1))
        self.size += len(chunk)

    def __iter__(self) -> Iterator[bytes]:
        return map(zlib.decompress, self._blocks)

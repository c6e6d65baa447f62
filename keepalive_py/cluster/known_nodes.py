"""The nodes that belong to the cluster, whether they are present or not."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from dataclasses import asdict
from typing import Any, Final

from keepalive_py.cluster.decisions.traffic import LastWord
from keepalive_py.cluster.etcd import EtcdClient, EtcdFull, Item
from keepalive_py.cluster.keys import Keys, parse_record
from keepalive_py.control.http.errors import ApiError, not_found
from keepalive_py.system.stored import Format

__all__ = ["KNOWN_NODES", "KnownNodes"]

KNOWN_NODES: Final = "roster/"  # prefix of the keys
VALUE: Final = Format(KNOWN_NODES, 1)


class KnownNodes:
    """The list of all nodes that were ever present, so that a dead node is shown as missing.

    Each node has a key without a lease, in which it keeps its `LastWord`. Each node adds the keys of all that
    are present. `present` has their states, and `own_word` returns what this node has to say while it runs.
    """

    def __init__(
        self,
        client: EtcdClient,
        node: str,
        present: Mapping[str, Mapping[str, Any]],
        own_word: Callable[[], LastWord],
    ) -> None:
        self.changed = asyncio.Event()
        self.words: dict[str, LastWord] = {}
        self.keys = Keys(VALUE, lambda _, value: parse_record(LastWord, value))
        self._client = client
        self._node = node
        self._present = present
        self._own_word = own_word
        self._revisions: dict[str, int] = {}

    async def update(self, items: Mapping[str, Item], *, is_complete: bool) -> None:
        if is_complete:
            self.words.clear()
            self._revisions.clear()
            self.keys.clear()
        for name, item in items.items():
            word = self.keys.read(name, item.value)
            if item.value is None:
                self.words.pop(name, None)
                self._revisions.pop(name, None)
            else:
                self.words[name] = word or LastWord()
                self._revisions[name] = item.revision
        self.changed.set()

    def missing(self) -> list[str]:
        return sorted(self.words.keys() - self._present.keys())

    async def run(self) -> None:
        """Add a key for each new node, and keep those of live nodes true. Raises EtcdError."""
        while True:
            self.changed.clear()
            wanted = {name: LastWord() for name in self._present if name not in self.words}
            wanted[self._node] = self._own_word()
            for name, word in sorted(wanted.items()):
                if self.words.get(name) != word:
                    await self._write(name, word)
            await self.changed.wait()

    async def _write(self, name: str, word: LastWord) -> None:
        with contextlib.suppress(EtcdFull):  # a full etcd is reported elsewhere
            # If another node has written the key, the watch brings that change, and with it another attempt.
            await self._client.replace(
                KNOWN_NODES + name, self._revisions.get(name, 0), VALUE.encode(asdict(word))
            )

    async def leave(self, word: LastWord) -> None:
        """Write this node's key, after `run` has ended. Raises EtcdError."""
        with contextlib.suppress(EtcdFull):
            await self._client.put(KNOWN_NODES + self._node, VALUE.encode(asdict(word)))

    async def forget(self, name: str) -> None:
        """Remove a node that has left for good. Raises ApiError, EtcdError."""
        if name in self._present:
            raise ApiError(
                409, "node-present", f"{name} is present", "stop it, or remove its `cluster` block"
            )
        if name not in self.words:
            raise not_found("node", name, self.missing())
        await self._client.delete(KNOWN_NODES + name)
        self.words.pop(name, None)

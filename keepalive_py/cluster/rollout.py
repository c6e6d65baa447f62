"""Bring new versions of the shared configuration file to the nodes, one after the other.

No node leads. Each one sees the newest version and what the others run, and takes it when its turn has come:
first the node where it was published, then the others by name. A version that fails on a node is marked, and
no other node takes it. If some have taken it already, the failed node publishes the previous version again.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from keepalive_py import dataclasses
from keepalive_py.cluster.etcd import EtcdClient, EtcdError, Item
from keepalive_py.cluster.keys import Keys
from keepalive_py.cluster.nodes import Nodes
from keepalive_py.cluster.switch import FileSwitch
from keepalive_py.cluster.versions import Version, Versions, pack, parse_version
from keepalive_py.config.blocks.cluster import Cluster
from keepalive_py.control.http.errors import ApiError, bad_request, not_found
from keepalive_py.sources.files import content_of
from keepalive_py.system import log
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, typed

__all__ = ["CONFIGURATION", "Rollout"]

CONFIGURATION: Final = "configuration"  # the key of the newest version
VALUE: Final = Format(CONFIGURATION, 1)
FILE: Final = Format("cluster_version.json", 2)
RETRY_INTERVAL: Final = 1.0  # seconds


class Rollout:
    """`running` is the number of the version that this node runs, 0: none. `publish` raises ApiError,
    EtcdError."""

    def __init__(
        self,
        block: Cluster,
        node: str,
        client: EtcdClient,
        versions: Versions,
        nodes: Nodes,
        switch: FileSwitch,
        state: StateDirectory,
    ) -> None:
        self.newest: Version | None = None
        self.keys = Keys(VALUE, parse_version)
        self.running = 0
        self.changed = asyncio.Event()  # it may be the turn of this node now
        self.on_running: Callable[[], None] = lambda: None  # this node runs another version
        self._revision = 0  # of the key
        self._block = block
        self._node = node
        self._client = client
        self._versions = versions
        self._nodes = nodes
        self._switch = switch
        self._state = state

    # ------------------------------------------------------------ keys

    async def update(self, items: Mapping[str, Item], *, is_complete: bool) -> None:
        if "" in items or is_complete:
            item = items.get("", Item(None, 0))
            self.newest, self._revision = self.keys.read("", item.value), item.revision
            self.changed.set()

    async def repair(self, client: EtcdClient, items: Mapping[str, Item], seen_at: float) -> None:
        """Write the newest version again if this node runs it and etcd has lost it."""
        item, version = items.get("", Item(None, 0)), self.newest
        theirs = self.keys.read("", item.value)
        if self.keys.unreadable:
            return
        if version is not None and version.number == self.running > (theirs.number if theirs else 0):
            packed = await pack(await asyncio.to_thread(content_of, self._block.config_file))
            if await client.replace(CONFIGURATION, item.revision, VALUE.encode(version.as_json())):
                await self._versions.put(version, packed)

    # ------------------------------------------------------------ this node

    async def run(self) -> None:
        """Take each version when it is the turn of this node."""
        self.running = await asyncio.to_thread(lambda: self._state.load(FILE, self._parse_running) or 0)
        while True:
            await self.changed.wait()
            self.changed.clear()
            version = self.newest
            if version is None or not self._block.config_file:
                continue
            try:
                await (self._go_back(version) if version.failure else self._advance(version))
            except (EtcdError, OSError) as error:
                log.warn_ratelimited(f"Cluster: version {version.number} has to wait: {error}; retrying")
                await asyncio.sleep(RETRY_INTERVAL)
                self.changed.set()

    def _parse_running(self, saved: Json) -> int:
        return typed(saved["version"], int) if typed(saved["cluster"], str) == self._block.name else 0

    async def _advance(self, version: Version) -> None:
        """Take a version if it is the turn of this node. The last one marks it as complete."""
        nodes = self._nodes.by_name
        order = sorted(
            (name for name, node in nodes.items() if node.get("version_running") is not None),
            key=lambda name: (name != version.node, name),
        )
        if self._node not in order:
            return
        waiting = [name for name in order if nodes[name]["version_running"] < version.number]
        # Without the first node it is unknown whether the version works: it may be away because of it.
        is_turn = waiting[:1] == [self._node] and (version.is_complete or order[0] == version.node)
        if version.number > self.running and (version.at_once or is_turn):
            await self._take(version)
        elif not waiting and not version.is_complete and order[-1] == self._node:
            complete = dataclasses.replace(version, is_complete=True)
            if await self._client.replace(CONFIGURATION, self._revision, VALUE.encode(complete.as_json())):
                await self._versions.describe(complete)

    async def _take(self, version: Version) -> None:
        content = await self._versions.content(version.number)
        if content is None:
            raise EtcdError(f"etcd has no file of version {version.number}")
        log.info(f"Cluster: applying version {version.number} of {self._block.config_file}")
        path = self._block.config_file
        previous = await self._versions.content(self.running) if self.running else None
        if previous is None:
            present = await asyncio.to_thread(content_or_none, path)
            previous = present if present != content else None
        failure = await self._switch.apply(path, content, previous, self._block.settle_time)
        if failure:
            await self._report_failure(version, failure)
            return
        self.running = version.number
        self.on_running()
        value = {"cluster": self._block.name, "version": self.running}
        await asyncio.to_thread(self._state.save, FILE, value)

    async def _report_failure(self, version: Version, failure: str) -> None:
        failed = dataclasses.replace(version, failure=f"{self._node}: {failure}")
        log.logger.error(f"Cluster: version {version.number} stops here: {failure}", kind="rollout_stopped")
        if self.newest is None or self.newest.number != version.number:
            await self._versions.describe(failed)  # a newer one was published meanwhile
            return
        self.newest = failed  # until the key arrives; another attempt would fail again
        if await self._client.replace(CONFIGURATION, self._revision, VALUE.encode(failed.as_json())):
            await self._versions.describe(failed)

    async def _go_back(self, failed: Version) -> None:
        """Publish the previous version again if this node stopped a version that others have taken. If that
        fails as well, the nodes stay as they are."""
        is_taken = failed.at_once or failed.node != self._node
        if failed.is_complete or not failed.previous or not is_taken:
            return
        if not failed.failure.startswith(f"{self._node}: "):
            return
        item, content = await self._read_newest(), await self._versions.content(failed.previous)
        if content is not None and item.revision == self._revision:
            log.warning(f"Cluster: all nodes go back from version {failed.number} to {failed.previous}")
            reason = f"back to version {failed.previous}"
            version = Version(failed.number + 1, "the cluster", reason, time.time(), self._node)
            await self._publish(item, content, version)

    # ------------------------------------------------------------ requests

    async def publish(self, request: Mapping[str, Any], by: str) -> dict[str, Any]:
        """Publish the file of this node, or an older version, for all nodes."""
        path = self._block.config_file
        if not path:
            raise bad_request("no-file", "the cluster block names no `config_file`")
        item = await self._read_newest()
        newest = self.keys.read("", item.value) or Version(0)
        if error := self.keys.unreadable.get(""):
            raise ApiError(409, "unreadable", f"the newest version is {error}", "see `keepalive-ctl status`")
        if request["version"]:
            content = await self._versions.content(request["version"])
            if content is None:
                raise not_found("version", str(request["version"]))
        else:
            content = await asyncio.to_thread(content_of, path)
        version = Version(
            number=newest.number + 1,
            by=by,
            reason=request["reason"],
            created_at=round(time.time(), 3),
            node=self._node,
            at_once=request["at_once"],
            previous=newest.number if newest.is_complete else newest.previous,
        )
        if not await self._publish(item, content, version):
            raise ApiError(
                409, "changed", "another version was published at the same time: compare and repeat"
            )
        return version.as_json()

    async def _read_newest(self) -> Item:
        return (await self._client.read(CONFIGURATION)).items.get(CONFIGURATION, Item(None, 0))

    async def _publish(self, item: Item, content: bytes, version: Version) -> bool:
        """Return False if the newest version is no longer `item`."""
        packed = await pack(content)
        # The nodes wait for the content. In the other order, two publishers could mix their files.
        if not await self._client.replace(CONFIGURATION, item.revision, VALUE.encode(version.as_json())):
            return False
        await self._versions.put(version, packed)
        return True


def content_or_none(path: str) -> bytes | None:
    try:
        return content_of(path)
    except FileNotFoundError:
        return None

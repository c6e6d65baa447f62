"""The versions of the shared configuration file, which etcd keeps for all nodes."""

from __future__ import annotations

import asyncio
import base64
import zlib
from typing import Any, Final

from keepalive_py.cluster.etcd import EtcdClient
from keepalive_py.cluster.keys import Keys, parse_record
from keepalive_py.control.http.errors import ApiError
from keepalive_py.dataclasses import asdict, dataclass
from keepalive_py.system import log
from keepalive_py.system.stored import Format, Json

__all__ = ["Version", "Versions", "pack", "parse_version"]

MAX_VERSIONS: Final = 50  # older ones are deleted
MAX_SIZE: Final = 1_400_000  # bytes of a compressed text in base64; etcd's --max-request-bytes is 1.5 MiB
TEXT, DESCRIPTION = "text/", "version/"  # prefixes of the keys, before the number
VALUE: Final = Format(DESCRIPTION, 1)  # its version is also that of the text


@dataclass(frozen=True, slots=True)
class Version:
    """`node` is where it was published. `failure` says on which node it failed and why: no other node takes
    it then. `is_complete`: all nodes took it. `previous`: the version to go back to, 0: none."""

    number: int
    by: str = ""
    reason: str = ""
    created_at: float = 0.0
    node: str = ""
    at_once: bool = False
    failure: str = ""
    previous: int = 0
    is_complete: bool = False

    def as_json(self) -> dict[str, Any]:
        return asdict(self)


def parse_version(_name: str, value: Json) -> Version:
    return parse_record(Version, value)


async def pack(content: bytes) -> str:
    """Compress a file. Raises ApiError if it is too large for etcd."""
    packed = base64.b64encode(await asyncio.to_thread(zlib.compress, content, 9)).decode()
    if len(packed) > MAX_SIZE:
        raise ApiError(
            413, "too-large", f"the file has {len(packed)} bytes after compression, too many for etcd"
        )
    return packed


class Versions:
    """`client` has a prefix of its own, which no node watches. Methods raise EtcdError."""

    def __init__(self, client: EtcdClient) -> None:
        self.keys = Keys(VALUE, parse_version)
        self._client = client

    async def put(self, version: Version, packed: str) -> None:
        """Save a version with its content from `pack`, and delete one that is too old."""
        await self._client.put(f"{TEXT}{version.number:08}", packed)
        await self.describe(version)
        for prefix in (TEXT, DESCRIPTION):
            await self._client.delete(f"{prefix}{max(version.number - MAX_VERSIONS, 0):08}")

    async def describe(self, version: Version) -> None:
        """Save what is known about a version."""
        await self._client.put(f"{DESCRIPTION}{version.number:08}", VALUE.encode(version.as_json()))

    async def all(self) -> list[Version]:
        """Return the versions, the newest first."""
        items = (await self._client.read(DESCRIPTION)).items
        self.keys.unreadable.clear()
        read = (self.keys.read(key.removeprefix(DESCRIPTION), item.value) for key, item in items.items())
        versions = [version for version in read if version is not None]
        return sorted(versions, key=lambda version: -version.number)

    async def content(self, number: int) -> bytes | None:
        """Return the file of a version, or None if it is not saved."""
        name = f"{TEXT}{number:08}"
        item = (await self._client.read(name)).items.get(name)
        if item is None or item.value is None:
            return None
        try:
            return await asyncio.to_thread(zlib.decompress, base64.b64decode(item.value))
        except (ValueError, zlib.error):
            log.warn_ratelimited(f"Cluster: the value of {name} is damaged, ignoring it")
            return None

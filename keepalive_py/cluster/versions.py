"""The versions of the shared configuration file, which etcd keeps for all nodes."""

from __future__ import annotations

import asyncio
import base64
import zlib
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from keepalive_py.cluster.bundles import is_bundle
from keepalive_py.cluster.decisions.turns import Version, digest_of
from keepalive_py.cluster.etcd import EtcdClient, EtcdError, Write
from keepalive_py.cluster.keys import Keys, parse_record
from keepalive_py.config.arguments import without_stored_arguments
from keepalive_py.config.language.source import MAX_FILE_BYTES
from keepalive_py.control.http.errors import ApiError
from keepalive_py.system import log
from keepalive_py.system.stored import Format, Json

__all__ = ["Version", "Versions", "digest_of", "pack", "parse_version"]

MAX_VERSIONS: Final = 50  # older ones are deleted
MAX_SIZE: Final = 1_400_000  # bytes of a compressed text in base64; etcd's --max-request-bytes is 1.5 MiB
# The `wbits` of zlib. A bundle gets the header of gzip, which release 0.10.0 cannot decompress. So a node of
# that release waits, and never writes a bundle into its one shared file.
AS_ZLIB: Final = zlib.MAX_WBITS
AS_GZIP: Final = zlib.MAX_WBITS | 16
AS_EITHER: Final = zlib.MAX_WBITS | 32
# Prefixes of the keys, before the number.
TEXT: Final = "text/"
DESCRIPTION: Final = "version/"
# The format of a description. Its format version also covers the encoding of the text.
VALUE: Final = Format(DESCRIPTION, 1)


def parse_version(_name: str, value: Json) -> Version:
    """Parse a description. `Keys` also passes the name of the etcd key, which is not needed."""
    version = parse_record(Version, value)
    if version.previous and not version.good:  # early releases have stored only `previous`
        version = replace(version, good=version.previous)
    return replace(version, failure=without_stored_arguments(version.failure)) if version.failure else version


async def pack(content: bytes) -> str:
    """Compress the content of a version, which is one value in etcd. Raises ApiError if it is too large."""
    if len(content) > MAX_FILE_BYTES:
        raise ApiError(413, "too-large", f"the files have more than {MAX_FILE_BYTES >> 20} MiB")
    header = AS_GZIP if is_bundle(content) else AS_ZLIB
    packed = base64.b64encode(await asyncio.to_thread(zlib.compress, content, 9, header)).decode()
    if len(packed) > MAX_SIZE:
        what = "the files have" if is_bundle(content) else "the file has"
        raise ApiError(413, "too-large", f"{what} {len(packed)} bytes after compression, too many for etcd")
    return packed


class Versions:
    """The history of versions in etcd: a description and a compressed text for each number.

    `client` has a prefix of its own, which no node watches. Methods raise EtcdError.
    """

    def __init__(self, client: EtcdClient) -> None:
        self.keys = Keys(VALUE, parse_version)
        self._client = client

    def writes(self, version: Version, packed: str | None = None) -> list[Write]:
        """Return the writes that save the description of a version, and its text if `packed` is given.

        `packed` is the result of `pack`. With a new text, the version that is MAX_VERSIONS older is deleted,
        unless it is the last good one, to which a rollback would return. The keys are absolute, so that the
        writes can be part of another client's transaction.
        """
        prefix = self._client.prefix
        number = version.number
        writes = [Write(f"{prefix}{DESCRIPTION}{number:08}", VALUE.encode(version.as_json()))]
        if packed is not None:
            writes.append(Write(f"{prefix}{TEXT}{number:08}", packed))
            old = number - MAX_VERSIONS
            if old > 0 and old != version.good:
                writes += [Write(f"{prefix}{kind}{old:08}", None) for kind in (TEXT, DESCRIPTION)]
        return writes

    async def restore(self, version: Version, content: bytes, condition: Mapping[str, int]) -> None:
        """Save a version again that etcd has lost.

        `condition` has the revisions that keys must still have. Raises EtcdError if one of them has changed.
        """
        if not await self._client.commit(condition, self.writes(version, await pack(content))):
            raise EtcdError("the newest version has changed")

    async def all(self) -> list[Version]:
        """Return the versions, the newest first."""
        items = (await self._client.read(DESCRIPTION)).items
        # For a value that is damaged or from a newer release, `keys.read` returns None, and notes the error
        # in `unreadable`. Forget the errors of the last listing first.
        self.keys.unreadable.clear()
        read = (self.keys.read(key.removeprefix(DESCRIPTION), item.value) for key, item in items.items())
        versions = [version for version in read if version is not None]
        return sorted(versions, key=lambda version: -version.number)

    async def content(self, number: int) -> bytes | None:
        """Return the content of a version, or None if it is not saved."""
        name = f"{TEXT}{number:08}"
        item = (await self._client.read(name)).items.get(name)
        if item is None or item.value is None:
            return None
        try:
            return await asyncio.to_thread(zlib.decompress, base64.b64decode(item.value), AS_EITHER)
        except (ValueError, zlib.error):
            log.frequent_event(f"Cluster: the value of {name} is damaged, ignoring it")
            return None

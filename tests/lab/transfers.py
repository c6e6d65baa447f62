"""Transfers of any size through a `Chain`, and handshakes that are never completed."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import socket
import struct
import zlib
from typing import Any

from keepalive_py.wire.icmp import checksum
from lab.chain import Chain, both

SIZES = struct.Struct("!II")  # of the request and of the reply
REPLY = struct.Struct("!I60s")  # the checksum of the request, and the client as the server sees it
SILENT = "10.1.64.0/18"  # addresses of the client that answer nothing
BATCH = 500


async def _serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    client = "{} {}".format(*writer.get_extra_info("peername")[:2]).encode()
    with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
        while True:
            up, down = SIZES.unpack(await reader.readexactly(SIZES.size))
            writer.write(REPLY.pack(zlib.crc32(await reader.readexactly(up)), client) + bytes(down))
            await writer.drain()


def serve(chain: Chain, addresses: list[str], port: int) -> asyncio.Server:
    return chain.server.run(asyncio.start_server(_serve, addresses, port))


def transfer(connection: socket.socket, up: int = 0, down: int = 0) -> str:
    """Send and receive so many bytes. Return the address and port that the server sees as client."""
    data = os.urandom(up)
    connection.sendall(SIZES.pack(up, down) + data)
    with connection.makefile("rb") as stream:
        received, client = REPLY.unpack(stream.read(REPLY.size))
        assert received == zlib.crc32(data)
        assert stream.read(down) == bytes(down)
    return str(client.rstrip(b"\0").decode())


def own_end(connection: socket.socket) -> str:
    return "{} {}".format(*connection.getsockname()[:2])


def reset(connection: socket.socket) -> None:
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    connection.close()


def open_halfway(chain: Chain, count: int, address: str, port: int) -> None:
    """Send so many SYNs from SILENT, whose replies the router in front discards."""
    version = 6 if ":" in address else 4
    family = socket.AF_INET6 if version == 6 else socket.AF_INET
    network, length = SILENT.split("/")
    prefix = f"{both(network)[version]}/{int(length) + (96 if version == 6 else 0)}"
    chain.front.request("route", "replace", dst=prefix, type="blackhole")
    first, target = (socket.inet_pton(family, each) for each in (both(network)[version], address))

    def packet(number: int) -> bytes:
        source = (int.from_bytes(first) + 1 + number % 16001).to_bytes(len(first))
        head = struct.pack("!HHIIHH", 1024 + number * 7919 % 64512, port, number, 0, 0x5002, 9999)
        tcp = head + struct.pack("!HH", checksum(source + target + b"\0\6\0\24" + head), 0)
        return (
            bytes.fromhex("6000000000140640" if version == 6 else "450000280000400040060000")
            + source
            + target
            + tcp
        )

    with chain.client.call(socket.socket, family, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
        raw.connect((address, 0))
        for start in range(0, count, BATCH):
            _send_all(raw, [packet(number) for number in range(start, min(start + BATCH, count))])


def _send_all(raw: socket.socket, packets: list[bytes]) -> None:
    """One system call, since each is slow in a user-mode kernel."""

    def array(layout: str, rows: list[tuple[int, ...]]) -> Any:
        return ctypes.create_string_buffer(b"".join(struct.pack(layout, *row) for row in rows))

    size, numbers = len(packets[0]), range(len(packets))
    data = ctypes.create_string_buffer(b"".join(packets))
    vectors = array("PN", [(ctypes.addressof(data) + each * size, size) for each in numbers])
    messages = array("16xPN32x", [(ctypes.addressof(vectors) + each * 16, 1) for each in numbers])
    assert ctypes.CDLL(None).sendmmsg(raw.fileno(), messages, len(packets), 0) == len(packets)

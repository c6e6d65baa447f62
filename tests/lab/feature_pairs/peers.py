"""The least that each kind of check takes for a healthy server. tests/checks has the real programs."""

import asyncio
import contextlib
import socket
import struct
from functools import partial

import grpclib.health.service
import grpclib.server

from lab.feature_pairs.rows import CHECK_PORT, TOA_CLIENT
from lab.reloads.servers import bfd_answer
from lab.servers import Answer, DatagramServer, Server, self_signed

SCRIPTED = {
    "HTTP_GET": "http", "SSL_GET": "http", "TOA_CHECK": "http", "SMTP_CHECK": "smtp", "REDIS_CHECK": "redis",
    "AGENT_CHECK": "agent", "DNS_CHECK": "dns", "UDP_CHECK": "udp",
}  # fmt: skip
BFD_PORT = 3784


def start(host, kind, family, home):
    """Start the peer of a kind of check in a namespace, and return what ends it there."""
    anywhere = "0.0.0.0" if family == 4 else "::"
    if kind in DIALOGUES:
        return host.run(asyncio.start_server(partial(_talk, DIALOGUES[kind]), anywhere, CHECK_PORT)).close
    if kind == "GRPC_CHECK":
        return host.run(_start_grpc(anywhere))
    if kind == "BFD_CHECK":
        return host.run(_start_bfd(anywhere))
    protocol, tls = SCRIPTED.get(kind, "tcp"), self_signed(home) if kind == "SSL_GET" else None
    make = DatagramServer if protocol in ("dns", "udp") else Server
    server = make(host, anywhere, CHECK_PORT, kind=protocol, tls=tls)
    if kind == "TOA_CHECK":
        server.answers[""] = Answer(body=TOA_CLIENT[family].encode())
    server.be("serve")
    return server.close


async def _start_grpc(address):
    server = grpclib.server.Server([grpclib.health.service.Health()])
    await server.start(address, CHECK_PORT)
    return server.close


async def _start_bfd(address):
    class Neighbour(asyncio.DatagramProtocol):
        def datagram_received(self, data, sender):
            transport.sendto(bfd_answer(data, 10), (sender[0], BFD_PORT))

    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_datagram_endpoint(Neighbour, (address, BFD_PORT))
    hops = (socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS) if ":" in address else (0, socket.IP_TTL)
    transport.get_extra_info("socket").setsockopt(*hops, 255)
    return transport.close


async def _talk(dialogue, reader, writer):
    with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.CancelledError):
        await dialogue(reader, writer)


async def _mysql(reader, writer):
    """Answer OK to the login and to each statement."""

    def send(number, *payloads):
        for offset, each in enumerate(payloads):
            writer.write(len(each).to_bytes(3, "little") + bytes([number + offset]) + each)

    abilities = struct.pack("<HBHHB", 0xA209, 45, 2, 0x8, 21)
    send(0, b"\n8.0.0\0\1\0\0\0saltsalt\0" + abilities + bytes(10) + b"saltsaltsalt\0mysql_native_password\0")
    column = b"\3def\0\0\0\1n\0\x0c\x3f\0\1\0\0\0\x08\0\0\0\0\0"
    while head := await reader.readexactly(4):
        request, end = await reader.readexactly(int.from_bytes(head[:3], "little")), b"\xfe\0\0\2\0"
        if request == b"\1":
            return
        is_query = request.startswith(b"\3SELECT")
        send(head[3] + 1, *((b"\1", column, end, b"\0011", end) if is_query else (b"\0\0\0\2\0\0\0",)))


async def _pgsql(reader, writer):
    """Trust each user, and answer each query with the number 1."""

    def message(kind, body=b""):
        return kind + (len(body) + 4).to_bytes(4) + body

    async def read():
        return await reader.readexactly(int.from_bytes(await reader.readexactly(4)) - 4)

    await read()
    ready = message(b"Z", b"I")
    settings = (message(b"S", each) for each in (b"server_version\00015.0\0", b"client_encoding\0UTF8\0"))
    writer.write(message(b"R", bytes(4)) + b"".join(settings) + message(b"K", bytes(8)) + ready)
    columns = message(b"T", b"\0\1n\0" + struct.pack(">IHIhih", 0, 0, 23, 4, -1, 0))
    row = message(b"D", struct.pack(">HII", 1, 4, 1)) + message(b"C", b"SELECT 1\0")
    answers = {b"P": message(b"1"), b"D": message(b"t", bytes(2)) + columns, b"B": message(b"2"), b"E": row}
    while (kind := await reader.readexactly(1)) != b"X":
        await read()
        writer.write(ready if kind == b"S" else answers.get(kind, b""))


async def _ldap(reader, writer):
    """Accept a bind, and find one entry. Requests are shorter than 128 bytes."""
    success = b"\7\x0a\1\0\4\0\4\0"
    answers = {0x60: [b"\x61" + success], 0x63: [b"\x64\4\4\0\x30\0", b"\x65" + success]}
    while request := await reader.readexactly((await reader.readexactly(2))[1]):
        number = request[: 2 + request[1]]
        for each in answers.get(request[len(number)], ()):
            writer.write(bytes([0x30, len(number + each)]) + number + each)


DIALOGUES = {"MYSQL_CHECK": _mysql, "PGSQL_CHECK": _pgsql, "LDAP_CHECK": _ldap}

"""The protocols that a scripted server speaks over a connection.

A dialogue is a coroutine that serves one connection. `servers.Server` picks it from DIALOGUES by its kind.
"""

from __future__ import annotations

from asyncio import StreamReader, StreamWriter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, Protocol

STATUS_TEXTS: Final = {
    200: "OK",
    204: "No Content",
    301: "Moved",
    404: "Not Found",
    500: "Error",
    503: "Unavailable",
}


@dataclass(frozen=True)
class Answer:
    """An HTTP response. `raw` replaces all of it."""

    status: int = 200
    body: bytes = b"ok\n"
    raw: bytes | None = None

    def encode(self) -> bytes:
        if self.raw is not None:
            return self.raw
        head = f"HTTP/1.1 {self.status} {STATUS_TEXTS.get(self.status, 'Other')}\r\n"
        head += f"Content-Length: {len(self.body)}\r\nConnection: close\r\n\r\n"
        return head.encode() + self.body


class Script(Protocol):
    """The attributes of `servers.Server` that a dialogue uses."""

    behaviour: str  # "fail" asks for the protocol's error reply
    is_strict: bool  # as a real web server: require "HTTP/1.", and find a page whatever its query string
    answers: dict[str, Answer]  # by path, command or line; "" is the default
    requests: list[bytes]  # what the server has received

    def record_mail(self, mail: bytes) -> None: ...


Dialogue = Callable[[Script, StreamReader, StreamWriter], Awaitable[None]]


async def echo(_: Script, reader: StreamReader, writer: StreamWriter) -> None:
    while data := await reader.read(65536):
        writer.write(data)
        await writer.drain()


async def read_request(server: Script, reader: StreamReader, writer: StreamWriter) -> bytes | None:
    """Read and record the head of an HTTP request. For anything else, send the status 400 and return None."""
    request = await reader.read(1)
    is_http = request.isalpha()  # a method begins with a letter, and a TLS ClientHello does not
    if is_http and server.is_strict:
        request += await reader.readuntil(b"\r")
        is_http = b" HTTP/1." in request
    if not is_http:
        writer.write(Answer(400, b"not HTTP\n").encode())
        return None
    while not request.endswith(b"\r\n\r\n"):
        request += await reader.readuntil(b"\n")
    server.requests.append(request)
    return request


async def http(server: Script, reader: StreamReader, writer: StreamWriter) -> None:
    """Send the answer for the path of the request, or else the default answer, whose key is ""."""
    request = await read_request(server, reader, writer)
    if request is None:
        return
    path = request.split(b" ", 2)[1].decode(errors="replace")
    if server.is_strict and path not in server.answers:
        path = path.partition("?")[0]
    answer = server.answers.get(path, server.answers[""])
    if server.behaviour == "fail":
        answer = Answer(503, b"set to fail\n")
    writer.write(answer.encode())
    await writer.drain()


async def smtp(server: Script, reader: StreamReader, writer: StreamWriter) -> None:
    """Speak SMTP. `answers` can override each reply, under keys such as "/GREETING" and "/HELO"."""
    if server.behaviour == "fail":
        writer.write(b"421 set to fail\r\n")
        return
    writer.write(_smtp_reply(server, "GREETING", b"220 here\r\n"))
    while line := await reader.readline():
        command = line[:4].decode(errors="replace").upper()
        default = b"354 go on\r\n" if command == "DATA" else b"250 fine\r\n"
        writer.write(_smtp_reply(server, command, default))
        if command == "DATA":
            server.record_mail(await reader.readuntil(b"\r\n.\r\n"))
            writer.write(b"250 taken\r\n")
        elif command == "QUIT":
            break
        else:
            server.requests.append(line)
    await writer.drain()


def _smtp_reply(server: Script, command: str, default: bytes) -> bytes:
    answer = server.answers.get(f"/{command}")
    if answer is None:
        return default
    return answer.raw or b"%d %s\r\n" % (answer.status, answer.body.strip())


async def redis(server: Script, reader: StreamReader, writer: StreamWriter) -> None:
    """Accept any password, and answer PING."""
    while request := await reader.read(65536):
        server.requests.append(request)
        reply = b"+PONG" if request.endswith(b"\r\nPING\r\n") else b"+OK"
        writer.write((b"-ERR set to fail" if server.behaviour == "fail" else reply) + b"\r\n")
        await writer.drain()


async def agent(server: Script, reader: StreamReader, writer: StreamWriter) -> None:
    """Send the body of the answer as the line of an AGENT_CHECK."""
    writer.write(b"down\n" if server.behaviour == "fail" else server.answers[""].body.strip() + b"\n")
    await writer.drain()
    await reader.read(-1)  # a close with unread data would reset the connection


async def lines(server: Script, reader: StreamReader, writer: StreamWriter) -> None:
    """Send the answer "" as a greeting, and then for each line the answer with that line as its key.

    A line without an answer closes the connection.
    """
    writer.write(server.answers[""].body)
    while data := await reader.read(65536):
        server.requests.append(data)
        for line in filter(None, data.decode(errors="replace").splitlines()):
            if line not in server.answers:
                return
            writer.write(server.answers[line].body)


async def opaque(_: Script, reader: StreamReader, writer: StreamWriter) -> None:
    """Stand for a protocol that the kit does not speak, with an answer that no other check accepts."""
    await reader.read(65536)
    writer.write(bytes(4))


DIALOGUES: Final[dict[str, Dialogue]] = {
    "tcp": echo, "http": http, "tls": http, "smtp": smtp, "redis": redis, "agent": agent,
    "lines": lines, "opaque": opaque,
}  # fmt: skip

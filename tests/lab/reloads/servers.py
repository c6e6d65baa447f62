"""The counterparts of a daemon, which note what they are asked: real servers, mail and web servers, a master
agent of SNMP, and BFD neighbours."""

from __future__ import annotations

import asyncio
import contextlib
import re
import socket
import ssl
import struct
import time
from typing import NamedTuple

from lab.reloads.network import LAB, inside

# Each protocol has this port and the next two. The first also serves Redis, scripts and clients.
HTTP, HTTPS, SMTP, AGENT, DNS, UDP = 80, 443, 25, 7000, 53, 9000
BODY = b"alpha beta gamma"
IP_PKTINFO, IP_TRANSPARENT = 8, 19
AGENTX_SOCKETS = ("/var/agentx/master", "/run/lab/agentx1", "/run/lab/agentx2")
AGENTX_REGISTER, AGENTX_UNREGISTER, AGENTX_NOTIFY, AGENTX_RESPONSE = 3, 4, 12, 18
PROXY_HEADER = re.compile(rb"PROXY [^\r]*\r\n|\r\n\r\n\0\r\nQUIT\n.\0\0\0", re.S)
VARYING = re.compile(r"(?<=^PROXY TCP4 )(\S+ \S+) \d+|^(Date|Message-ID|Content-Length): [^\r]*", re.M | re.I)


class Request(NamedTuple):
    at: float
    server: str
    text: str


class Servers:
    """`subtrees` has what each connected subagent has registered."""

    def __init__(self) -> None:
        self.requests: list[Request] = []
        self.notified_at = 0.0
        self.subtrees: dict[object, tuple[str, set[str]]] = {}
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.tls.load_cert_chain(LAB / "tls/1.both")
        for name in "012":
            self.tls.load_verify_locations(LAB / f"tls/{name}.pem")
        self.tls.verify_mode, self.tls.num_tickets = ssl.CERT_OPTIONAL, 0
        self.tls.sni_callback = lambda session, name, _: setattr(session, "asked_for", name)
        self._listeners: list[object] = []

    async def start(self) -> None:
        loop = asyncio.get_running_loop()
        for first in (HTTP, HTTPS, SMTP, AGENT):
            for port in range(first, first + 3):
                with inside("back"):
                    listener = socket.socket(socket.AF_INET6)
                listener.setsockopt(socket.IPPROTO_IP, IP_TRANSPARENT, 1)
                listener.bind(("::", port))
                server = loop.create_server(lambda first=first: Dialogue(self, first), sock=listener)
                self._listeners.append(await server)
        for port in (*range(DNS, DNS + 3), *range(UDP, UDP + 3), 3784, 4784):
            with inside("back"):
                receiver = socket.socket(type=socket.SOCK_DGRAM)
            receiver.setsockopt(socket.IPPROTO_IP, IP_PKTINFO, 1)
            receiver.bind(("", port))
            loop.add_reader(receiver, self._answer_datagram, receiver, port)
        for path in AGENTX_SOCKETS:
            self._listeners.append(await asyncio.start_unix_server(self._serve_agentx, path))

    def note(self, server: str, text: str) -> None:
        if "Subject: " in text or text.startswith("POST /hook"):
            self.notified_at = time.time()
        self.requests.append(Request(time.time(), server, VARYING.sub(r"\1", text)))

    def _answer_datagram(self, receiver: socket.socket, port: int) -> None:
        data, ((_, _, info),), _, sender = receiver.recvmsg(2048, 64)
        server, answer = socket.inet_ntoa(info[8:]), b"\1\2\3\4"
        if port in (3784, 4784):
            is_far = server.startswith("10.2.1.")  # behind two routers, and soon missed
            receiver.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, 253 if is_far else 255)
            answer, sender = bfd_answer(data, 15 if is_far else 200), (sender[0], port)
        elif port < UDP:
            record = b"\xc0\x0c\0\1\0\1\0\0\0\1\0\4\1\2\3\4"
            answer = data[:2] + b"\x81\x80\0\1\0\1\0\0\0\0" + data[12:] + record
            self.note(server, data[2:].hex())
        else:
            self.note(server, data.hex())
        with contextlib.suppress(OSError):
            source = [(socket.IPPROTO_IP, IP_PKTINFO, bytes(4) + info[8:] + bytes(4))]
            receiver.sendmsg([answer], source, 0, sender)

    async def _serve_agentx(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Accept everything (RFC 2741)."""
        registered: set[str] = set()
        self.subtrees[writer] = writer.get_extra_info("sockname"), registered
        with contextlib.suppress(asyncio.IncompleteReadError, OSError), contextlib.closing(writer):
            while header := await reader.readexactly(20):
                order = ">" if header[2] & 0x10 else "<"
                payload = await reader.readexactly(struct.unpack(f"{order}I", header[16:])[0])
                if header[1] == AGENTX_REGISTER:
                    registered.add(payload[4:].hex())
                elif header[1] == AGENTX_UNREGISTER:
                    registered.discard(payload[4:].hex())
                elif header[1] == AGENTX_NOTIFY:
                    self.note("snmpd", "trap")
                kind, size = bytes([1, AGENTX_RESPONSE, header[2] & 0x10, 0]), struct.pack(f"{order}I", 8)
                writer.write(kind + b"\1\1\1\1" + header[8:16] + size + bytes(8))
        del self.subtrees[writer]


def bfd_answer(packet: bytes, multiplier: int) -> bytes:
    """Answer as a neighbour that wants the session up (RFC 5880)."""
    state = 2 if packet[1] >> 6 < 2 else 3
    final = 0x10 if packet[1] & 0x20 else 0
    head = bytes([0x20, state << 6 | final | packet[1] & 4, multiplier, len(packet)])
    return head + packet[4:8] * 2 + struct.pack(">III", 100_000, 100_000, 0) + packet[24:]


class Dialogue(asyncio.Protocol):
    """One connection. All that the other side has sent is noted at its end."""

    def __init__(self, servers: Servers, protocol: int) -> None:
        self.servers, self.protocol = servers, protocol
        self.received = self.notes = b""
        self.session: ssl.SSLObject | None = None
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.is_in_mail = False

    def connection_made(self, transport: asyncio.Transport) -> None:
        self.transport = transport
        self.address = transport.get_extra_info("sockname")[0].removeprefix("::ffff:")
        if self.protocol == SMTP:
            transport.write(b"220 ready\r\n")
        elif self.protocol == AGENT:
            transport.write(b"up\n")

    def connection_lost(self, error: Exception | None) -> None:
        if not self.received.startswith(b"client"):
            self.servers.note(self.address, (self.notes + self.received).decode("latin-1"))

    def data_received(self, data: bytes) -> None:
        if header := PROXY_HEADER.match(data):
            self.notes, data = header[0], data[header.end() :]
        if self.protocol == HTTPS and data:
            data = self._decrypt(data)
        self.received += data
        if data and (answer := self._answer(data)):
            if self.session is not None:
                self.session.write(answer)
                answer = self.outgoing.read()
            self.transport.write(answer)
            if self.received.startswith((b"GET", b"POST")):
                self.transport.write_eof()

    def _decrypt(self, data: bytes) -> bytes:
        self.session = self.session or self.servers.tls.wrap_bio(self.incoming, self.outgoing, True)
        self.incoming.write(data)
        plain = b""
        try:
            while chunk := self.session.read():
                plain += chunk
            if b"close_notify" not in self.notes:  # an alert may follow it
                self.notes += b"close_notify "
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError:
            self.transport.close()
        if plain and not self.received:
            owner = (self.session.getpeercert() or {}).get("subject")
            self.notes += f"TLS to {getattr(self.session, 'asked_for', None)} by {owner} ".encode()
        if not self.received:
            self.transport.write(self.outgoing.read())
        return plain

    def _answer(self, data: bytes) -> bytes:
        if self.protocol == SMTP:
            was_in_mail, self.is_in_mail = self.is_in_mail, self.is_in_mail or data.startswith(b"DATA")
            if was_in_mail and not self.received.endswith(b"\r\n.\r\n"):
                return b""
            self.is_in_mail &= not was_in_mail
            return b"354 go\r\n" if self.is_in_mail else b"221 bye\r\n" if b"QUIT" in data else b"250 ok\r\n"
        if self.received.startswith(b"client"):
            client = self.transport.get_extra_info("peername")[0].removeprefix("::ffff:")
            return f"{self.address} {client}\n".encode()
        if self.received.startswith((b"GET", b"POST")):
            head, blank, body = self.received.partition(b"\r\n\r\n")
            length = re.search(rb"Content-Length: (\d+)", head, re.I)
            if not blank or length and len(body) < int(length[1]):
                return b""
            return b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s" % (len(BODY), BODY)
        return b"+OK\r\n" * data.count(b"AUTH") + b"+PONG\r\n" * data.count(b"PING")

"""Probes a real server from a local address of FULLNAT, which may be on no interface.

An ordinary socket cannot use such an address, and the kernel would forward the answer. So the SYN leaves
through a raw socket, and a packet socket reads the answer. The node gets no address or route for that. The
handshake ends with a reset, so the application sees no connection.

An answer is recognized by its acknowledgement number. Its port would not do, because the kernel changes the
port of a probe if a client's connection already has it.

Needs CAP_NET_RAW.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import socket
import struct
from typing import Final, NamedTuple

from keepalive_py.errors import KeepaliveError
from keepalive_py.health.verdict import PASSED, Failed, Reason, Unknown, Verdict
from keepalive_py.kernel import raw_tcp
from keepalive_py.kernel.namespaces import run_in
from keepalive_py.net import Address, Endpoint, family_of
from keepalive_py.wire import probes, tcp

FIRST_PORT: Final = 1024
SNAP_BYTES: Final = 128
MAX_READS: Final = 64  # in one turn of the event loop


class _Attempt(NamedTuple):
    local: Endpoint
    server: Endpoint
    result: asyncio.Future[Verdict]


class LocalProbes:
    """The sockets of the probes. They exist only while they are used, since every packet passes their
    filter."""

    def __init__(self) -> None:
        self._channels: dict[tuple[int, str | None, int], _Channel] = {}  # by IP version, namespace and mark

    def connect(
        self, local: Address, server: Endpoint, namespace: str | None, mark: int
    ) -> asyncio.Future[Verdict]:
        """Send one SYN with this firewall mark, and return a future for its answer. It has no timeout."""
        result: asyncio.Future[Verdict] = asyncio.get_running_loop().create_future()
        key = (local.version, namespace, mark)
        try:
            if key not in self._channels:
                self._channels[key] = _Channel(local, namespace, mark)
            port = FIRST_PORT + secrets.randbelow(65536 - FIRST_PORT)
            self._channels[key].begin(_Attempt(Endpoint(local, port), server, result))
        except BlockingIOError:
            pass  # the send buffer is full of packets that wait for ARP, so this SYN counts as lost
        except (KeepaliveError, OSError) as error:
            result.set_result(Unknown(Reason.LOCAL_ERROR, f"{local}: {error}"))
        return result

    async def close_if_idle(self) -> None:
        idle = [
            self._channels.pop(key) for key, channel in list(self._channels.items()) if not channel.attempts
        ]
        for channel in idle:
            await channel.close()

    async def close(self) -> None:
        while self._channels:
            _, channel = self._channels.popitem()
            await channel.close()


class _Channel:
    """The two sockets for the family of one local address. Raises KeepaliveError, OSError."""

    def __init__(self, local: Address, namespace: str | None, mark: int) -> None:
        self.attempts: dict[int, _Attempt] = {}  # by sequence number
        self._prefix = secrets.randbits(16)  # the upper half of all sequence numbers
        with contextlib.ExitStack() as sockets:

            def open_socket(family: int, kind: int, protocol: int) -> socket.socket:
                opened = run_in(
                    namespace, lambda: socket.socket(family, kind | socket.SOCK_NONBLOCK, protocol)
                )
                return sockets.enter_context(opened)

            self._sender = open_socket(family_of(local), socket.SOCK_RAW, socket.IPPROTO_RAW)
            self._sender.setsockopt(socket.SOL_SOCKET, raw_tcp.SO_MARK, struct.pack("=I", mark))
            ethertype = socket.htons(probes.ETHERTYPE[local.version])
            self._listener = open_socket(socket.AF_PACKET, socket.SOCK_DGRAM, ethertype)
            raw_tcp.attach(self._listener, _answers_filter(local.version, self._prefix))
            self._sockets = sockets.pop_all()
        asyncio.get_running_loop().add_reader(self._listener, self._read)

    def begin(self, attempt: _Attempt) -> None:
        # The lower half stays below 0xFFFF, so that the acknowledgement has the prefix too.
        sequence = self._prefix << 16 | secrets.randbelow(0xFFFF)
        self._send(tcp.Segment(attempt.local, attempt.server, sequence, 0, tcp.SYN, tcp.MSS))
        self.attempts[sequence] = attempt
        attempt.result.add_done_callback(lambda _: self.attempts.pop(sequence, None))

    def _send(self, segment: tcp.Segment) -> None:
        server = segment.target.address
        packet = probes.ip_packet(segment.source.address, server, probes.TCP, tcp.encode(segment))
        self._sender.sendto(packet, (str(server), 0))

    def _read(self) -> None:
        for _ in range(MAX_READS):
            try:
                packet, (_interface, _ethertype, direction, *_) = self._listener.recvfrom(SNAP_BYTES)
            except OSError:
                return
            # On a bridge, the socket also sees answers that go to another node.
            reply = probes.parse_reply(packet) if direction == socket.PACKET_HOST else None
            if reply is not None:
                self._on_reply(reply)

    def _on_reply(self, reply: probes.Reply) -> None:
        attempt = self.attempts.get(reply.sequence)
        if attempt is None or (reply.source.address, reply.target) != (attempt.local.address, attempt.server):
            return
        is_accepted = reply.kind is probes.Kind.ACCEPTED
        if is_accepted:
            with contextlib.suppress(OSError):  # the server then lets the handshake time out
                self._send(tcp.Segment(attempt.local, attempt.server, reply.sequence + 1, 0, tcp.RST))
        if not attempt.result.done():
            attempt.result.set_result(PASSED if is_accepted else Failed(Reason.REFUSED))

    async def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._listener)
        await asyncio.to_thread(self._sockets.close)  # closing a packet socket waits for all processors


def _answers_filter(version: int, prefix: int) -> list[raw_tcp.Instruction]:
    """Pass the segments with SYN or RST whose acknowledgement number begins with `prefix`."""
    skip_ip_header = raw_tcp.LOAD_HEADER_LENGTH if version == 4 else raw_tcp.SKIP_IPV6_HEADER
    return [
        skip_ip_header,
        (raw_tcp.LOAD_HALF_WORD_AFTER_X, 0, 0, 8),  # the upper half of the acknowledgement number
        (raw_tcp.JUMP_IF_EQUAL, 0, 3, prefix),
        (raw_tcp.LOAD_BYTE_AFTER_X, 0, 0, 13),  # the flags
        (raw_tcp.JUMP_IF_ANY_BIT, 0, 1, tcp.SYN | tcp.RST),
        raw_tcp.PASS,
        raw_tcp.DROP,
    ]

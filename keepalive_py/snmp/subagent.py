"""The session with the master agent: connects, registers, answers, sends traps, and connects again."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import socket as sockets
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from keepalive_py.errors import KeepaliveError, WireError
from keepalive_py.problem import Problem
from keepalive_py.snmp.requests import Requests, Subtree
from keepalive_py.system import log
from keepalive_py.system.conditions import Condition
from keepalive_py.system.unix_sockets import connect_unix
from keepalive_py.wire import agentx
from keepalive_py.wire.agentx import Error, Header, Oid, Payload, Pdu, Type, Variable

DEFAULT_SOCKET: Final = "/var/agentx/master"
DEFAULT_PORT: Final = 705
TIMEOUT: Final = 10  # s for an answer of either side, and for the acknowledgements of TCP
PING_INTERVAL: Final = 3.0  # s; without pings, a master that is cut off looks like one without requests
REGISTER_INTERVAL: Final = 5.0  # s after a refusal
CLOSE_TIMEOUT: Final = 1.0  # s for the last traps
MAX_WAITING_TRAPS: Final = 1000  # while the session opens
MAX_UNSENT: Final = 4 << 20  # bytes; beyond it traps are dropped
TRAP_OID: Final = (1, 3, 6, 1, 6, 3, 1, 1, 4, 1, 0)  # snmpTrapOID.0, the variable that identifies a trap


def parse_socket(text: str) -> str | tuple[str, int]:
    """Return the path, or the host and port, of an address as snmpd writes it. Raises ValueError.

    The forms are /PATH, unix:PATH, tcp:HOST:PORT, tcp:HOST and tcp:PORT, and the last three with tcp6.
    """
    scheme, _, rest = ("unix", "", text) if text.startswith("/") else text.partition(":")
    if scheme.lower() == "unix" and rest:
        return rest
    if scheme.lower() in ("tcp", "tcp6") and rest:
        host, colon, port = rest.rpartition(":")
        if rest.endswith("]") or not (colon or port.isdecimal()):
            host = rest
            port = str(DEFAULT_PORT)
        if port.isdecimal() and 0 < int(port) < 1 << 16:
            return host.strip("[]") or "localhost", int(port)
    raise ValueError("the socket must be /PATH, unix:PATH or tcp:HOST:PORT")


class Subagent:
    """An AgentX subagent, which serves from its creation until `close`.

    Its `Condition` runs `_serve`, and runs it again with a back-off when the session fails. Traps wait while
    a session is being opened, but are dropped if there is no master agent.

    snmpd reads nothing while it runs a script, and forwards the traps afterwards. So a silent master is a
    problem in the status, but keeps its session. Only TCP tells that it is cut off.

    | state | `_session_id` | `_writer` | a trap is |
    |---|---|---|---|
    | connecting | 0 | None | queued, and sent if this attempt succeeds |
    | backing off | 0 | None | dropped at the next attempt |
    | open | the master's ID | set | sent |
    | closing | the master's ID | None | not sent |
    """

    def __init__(self, socket: str, subtrees: Sequence[Subtree]) -> None:
        self.socket = socket
        self.requests = Requests(subtrees)  # answers the master's GET and SET requests
        self.master_started_at = 0.0  # monotonic
        self._writer: asyncio.StreamWriter | None = None  # of an open session
        self._session_id = 0
        self._packet_ids = itertools.count(1)
        self._pending_registrations: dict[int, Oid] = {}  # the unanswered registrations, by packet ID
        self._refused: dict[Oid, int] = {}  # the error of each subtree that the master has refused
        self._queued_traps: deque[bytes] = deque(maxlen=MAX_WAITING_TRAPS)  # traps, until the session is open
        self._ended = asyncio.Event()  # the master has ended the session after `close`
        self._silence = Condition()
        self._condition = Condition()
        remedy = "start snmpd with `master agentx`, or correct `snmp_socket`"
        self._condition.start(
            self._serve, Problem("snmp_unavailable", "no SNMP master agent", socket, "", remedy)
        )

    def problems(self) -> Iterator[Problem]:
        for root, error in self._refused.items():
            what = f"the SNMP master agent refuses {'.'.join(map(str, root))}"
            if error == Error.DUPLICATE_REGISTRATION:
                remedy = "enable SNMP in one daemon only, or give each an snmpd of its own"
                yield Problem("snmp_refused", what, self.socket, "another subagent serves it", remedy)
            else:
                yield Problem("snmp_refused", what, self.socket, f"error {error}", "see the log of snmpd")

    def send_trap(self, trap: Oid, variables: Iterable[Variable]) -> None:
        payload = agentx.encode_variables([Variable(TRAP_OID, Type.OID, trap), *variables])
        if self._writer is None:
            self._queued_traps.append(payload)
        elif self._writer.transport.get_write_buffer_size() < MAX_UNSENT:
            self._send(Pdu.NOTIFY, payload)
        else:
            what = "the master agent does not read: traps are dropped"
            problem = Problem("snmp_unavailable", what, f"SNMP at {self.socket}", remedy="restart snmpd")
            self._condition.report(problem, f"SNMP: {what}", lasts=log.REPEAT_INTERVAL)

    async def close(self) -> None:
        """End the session.

        The master forwards our last traps only while the session exists. So only our sending side is closed,
        and then we wait for the master to close the connection.
        """
        writer = self._writer
        if writer is not None:
            with contextlib.suppress(OSError):
                writer.write_eof()
                self._writer = None
                await asyncio.wait_for(self._ended.wait(), CLOSE_TIMEOUT)
        await self._condition.end()

    async def _serve(self) -> None:
        """Serve one session. Raises KeepaliveError."""
        if self._condition.problems:  # the last attempt has failed, so drop the traps since then
            self._queued_traps.clear()
        try:
            await self._connect_and_serve()
        except (OSError, EOFError, ValueError, WireError) as error:
            is_closing = self._session_id != 0 and self._writer is None
            if is_closing:
                self._ended.set()
                return
            text = "the connection was closed" if isinstance(error, EOFError) else str(error)
            raise KeepaliveError(text or "no answer") from None
        finally:
            self._silence.clear()
            self._writer = None
            self._session_id = 0
            self._pending_registrations = {}
            self._refused = {}

    async def _connect_and_serve(self) -> None:
        address = parse_socket(self.socket)
        async with asyncio.timeout(TIMEOUT):
            if isinstance(address, str):
                reader, writer = await connect_unix(address)
            else:
                reader, writer = await asyncio.open_connection(*address)
                connection = writer.get_extra_info("socket")
                connection.setsockopt(sockets.IPPROTO_TCP, sockets.TCP_USER_TIMEOUT, round(TIMEOUT * 1000))
                # No ping is sent before the session is open.
                connection.setsockopt(sockets.SOL_SOCKET, sockets.SO_KEEPALIVE, 1)
                for option in (sockets.TCP_KEEPIDLE, sockets.TCP_KEEPINTVL):
                    connection.setsockopt(sockets.IPPROTO_TCP, option, math.ceil(PING_INTERVAL))
        try:
            await self._open(reader, writer)
            asyncio.get_running_loop().call_later(PING_INTERVAL, self._ping, writer)
            while True:
                header, data = await self._receive(reader)
                if header.pdu == Pdu.RESPONSE:
                    self._on_response(header, data)
                elif header.pdu == Pdu.CLOSE:
                    raise EOFError
                else:
                    answer = await self._answer(header, data)
                    if self._writer is not None:
                        writer.write(answer)
        finally:
            writer.transport.abort()

    async def _open(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(agentx.encode(Header(Pdu.OPEN), agentx.open_payload(TIMEOUT, "keepalive-py")))
        header, data = await self._receive(reader)
        uptime, error = Payload(header, data).numbers("IH")  # a format of `struct`
        if header.pdu != Pdu.RESPONSE or error:
            raise WireError(f"the session is refused with error {error}")
        self._writer = writer
        self._session_id = header.session
        self._condition.clear()  # ends the problem of earlier attempts, since `_serve` does not return now
        self.master_started_at = time.monotonic() - uptime / 100  # sysUpTime is in hundredths of a second
        log.info(f"SNMP: connected to the master agent at {self.socket}")
        for subtree in self.requests.subtrees:
            self._register(subtree.root, writer)
        while self._queued_traps:
            self._send(Pdu.NOTIFY, self._queued_traps.popleft())

    async def _receive(self, reader: asyncio.StreamReader) -> tuple[Header, bytes]:
        timer = asyncio.get_running_loop().call_later(TIMEOUT, self._report_silence)
        try:
            header = agentx.decode_header(await reader.readexactly(agentx.HEADER_SIZE))
            data = await reader.readexactly(header.length)
        finally:
            timer.cancel()
        self._silence.clear()
        return header, data

    def _report_silence(self) -> None:
        what = "the SNMP master agent does not answer: traps wait"
        remedy = "it may be running a slow script; if this lasts, restart snmpd"
        self._silence.report(Problem("snmp_unavailable", what, self.socket, "", remedy))

    async def _answer(self, header: Header, data: bytes) -> bytes:
        with log.guard("SNMP"):
            return await self.requests.answer(header, data)
        # Reached only if `guard` has caught an exception.
        return agentx.response(header, (), Error.GENERAL, index=1)

    def _ping(self, writer: asyncio.StreamWriter) -> None:
        """Ping the master for as long as this session lasts."""
        if writer is self._writer:
            if not writer.transport.get_write_buffer_size():  # leave the room to traps
                self._send(Pdu.PING, b"")
            asyncio.get_running_loop().call_later(PING_INTERVAL, self._ping, writer)

    def _register(self, root: Oid, writer: asyncio.StreamWriter) -> None:
        if writer is self._writer:  # a delayed retry may belong to a session that has ended
            self._pending_registrations[self._send(Pdu.REGISTER, agentx.register_payload(root))] = root

    def _on_response(self, header: Header, data: bytes) -> None:
        """Handle the response to a registration.

        A refusal is retried, because the daemon that this one replaces may still have the subtree registered.
        """
        root = self._pending_registrations.pop(header.packet, None)
        if root is None or self._writer is None:
            return
        _, error = Payload(header, data).numbers("IH")
        if not error:
            self._refused.pop(root, None)
            return
        if root not in self._refused:
            log.condition(
                "snmp_refused",
                f"SNMP: the master agent refuses {'.'.join(map(str, root))} with error {error}",
            )
        self._refused[root] = error
        asyncio.get_running_loop().call_later(REGISTER_INTERVAL, self._register, root, self._writer)

    def _send(self, pdu: Pdu, payload: bytes) -> int:
        packet = next(self._packet_ids) & agentx.UINT32
        if self._writer is not None and not self._writer.is_closing():
            self._writer.write(agentx.encode(Header(pdu, session=self._session_id, packet=packet), payload))
        return packet

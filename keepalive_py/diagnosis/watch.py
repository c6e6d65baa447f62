"""Watches real clients of some services, and groups their traced packets into connections.

A trace is the passage of one packet through the hooks of netfilter. The doctor calls `watch`, and
`trace_checks` evaluates each connection.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from keepalive_py.diagnosis import transfer
from keepalive_py.diagnosis.icmp_errors import ErrorListener, IcmpError
from keepalive_py.diagnosis.services import Service
from keepalive_py.kernel.codecs.nft_trace import Trace
from keepalive_py.kernel.nft_tracer import Tracer
from keepalive_py.kernel_resources import REPLICATION_TABLE
from keepalive_py.net import Address, Endpoint, Protocol
from keepalive_py.wire.probes import ICMP, ICMP6
from keepalive_py.wire.tcp import ACK, FIN, RST, SYN

# Once each service has had a client, further clients are collected for this many seconds.
WINDOW: Final = 0.8
# Seconds that are added to the timeout. A client repeats a lost SYN after 1 s, which is also the default
# timeout, so without a margin the repetition would just be missed.
SYN_REPEAT_MARGIN: Final = 0.25


@dataclass(slots=True)
class Connection:
    """The traces of one client's connection.

    `requests` are the client's packets, and `answers` the server's. In a trace, `first` has the headers as
    the packet arrived, and `last` those after any translation. A packet `has_passed` if it has left this node
    or has reached a local program.
    """

    service: Service
    requests: list[Trace]
    answers: list[Trace] = field(default_factory=list)
    # The time for an answer has passed, whether or not one came, and the tracer has missed no packet.
    is_overdue: bool = False
    errors: list[IcmpError] = field(default_factory=list)  # the ICMP errors that quote its packets
    error_traces: list[Trace] = field(default_factory=list)  # of the ICMP errors between the same hosts
    # No packet was missed, but the watch ended before the time for an answer, and before the connection did.
    began_too_late: bool = False
    was_redispatched: bool = False  # the client's next SYN went to another server

    @property
    def client(self) -> Endpoint:
        return self.requests[0].first.source

    @property
    def is_tcp(self) -> bool:
        return self.requests[0].first.protocol == Protocol.TCP

    @property
    def is_complete(self) -> bool:
        """Whether the client's ACK of the handshake has passed; without TCP, whether an answer has left."""
        if self.is_tcp:
            return any(
                packet.has_passed and packet.first.flags & (SYN | ACK | RST) == ACK
                for packet in self.requests
            )
        return any(map(self.is_right_answer, self.answers))

    def unacknowledged(self) -> list[Trace]:
        """Return the transmissions of a segment that is not acknowledged, from the side that has more."""
        of_client = transfer.unacknowledged(self.requests, self.answers)
        of_server = transfer.unacknowledged(self.answers, self.requests)
        return max(of_client, of_server, key=len)

    def too_big(self) -> list[IcmpError]:
        """Return the errors about the segment that was refused most often for its size, and never arrived."""
        lost = [error for error in self.errors if error.is_too_big and not self._has_arrived(error)]
        if not lost:
            return []
        sequence, _ = Counter(error.quote.sequence for error in lost).most_common(1)[0]
        return [error for error in lost if error.quote.sequence == sequence]

    def _has_arrived(self, error: IcmpError) -> bool:
        if not self.is_tcp:
            return True  # nothing shows the opposite
        if error.quote.target == self.client:  # the error quotes a segment of the server
            return transfer.has_acknowledged(self.requests, error.quote.sequence)
        return transfer.has_acknowledged(self.answers, error.quote.sequence)

    @property
    def attempts(self) -> int:
        """How often a segment that has not got through was sent; 0 if there is no such segment."""
        return max(len(self.unacknowledged()), len(self.too_big()))

    @property
    def has_answer(self) -> bool:
        """Whether the client has got data. With DR and TUN only its acknowledgements show that."""
        if not self.is_tcp:
            return self.is_complete
        # A FIN is acknowledged like one byte. So unless data of the server was traced, one byte is no proof.
        min_bytes = 1 if transfer.has_data(self.answers) else 2
        return transfer.acknowledged_bytes(self.requests) >= min_bytes

    @property
    def has_data(self) -> bool:
        """Whether either side has sent data, which a scanner's connection lacks."""
        return transfer.has_data(self.requests) or transfer.has_data(self.answers) or self.has_answer

    @property
    def is_one_way(self) -> bool:
        """Whether the client has delivered data that needs no answer."""
        return transfer.is_one_way(self.requests, self.answers)

    @property
    def is_waiting(self) -> bool:
        """Whether the handshake is complete, and the client was not seen to get what it has asked for."""
        expects_answer = self.has_data and not self.has_answer and not self.is_one_way
        return self.is_complete and (expects_answer or bool(self.too_big()))

    @property
    def has_ended(self) -> bool:
        return any(packet.first.flags & (FIN | RST) for packet in self.answers)

    @property
    def is_settled(self) -> bool:
        """Whether further packets would tell nothing new.

        That is so once the handshake is complete, every segment has got through, and no answer is to come:
        either the server has closed the connection, or the client waits for nothing.
        """
        return self.is_complete and not self.attempts and (self.has_ended or not self.is_waiting)

    def is_right_answer(self, trace: Trace) -> bool:
        """Return whether an answer has left this node from the virtual address to the client. Without TCP it
        may come from any port, as that of TFTP does."""
        virtual = self.requests[0].first.target
        source = trace.last.source
        is_from_service = source == virtual if self.is_tcp else source.address == virtual.address
        return trace.has_left and is_from_service and trace.last.target == self.client

    def dropped(self) -> Trace | None:
        """Return a packet that a rule has dropped, stolen or queued, if no retransmission has passed.

        FIN and RST do not count, because firewalls rightly drop such packets when they come late.
        """
        for traces in (self.requests, self.answers):
            passed = {(packet.first.flags, packet.first.sequence) for packet in traces if packet.has_passed}
            for packet in traces:
                is_lost = (packet.first.flags, packet.first.sequence) not in passed
                if packet.is_ended_by_rule and is_lost and not packet.first.flags & (FIN | RST):
                    return packet
        return None


def watch(
    tracer: Tracer,
    services: Sequence[Service],
    wait: float,
    timeout: float,
    meanwhile: Callable[[], None],
    wants_more: Callable[[Sequence[Connection]], bool],
) -> list[Connection]:
    """Trace clients of the services, and return their connections. There are two phases.

    1. Wait for a client of each service, and then collect further clients for WINDOW, or for longer while
       `wants_more` says so. This phase lasts at most `wait` seconds.
    2. Wait up to `timeout` for the answers to those clients, or twice as long while data is retransmitted.

    Both end early if the tracer has missed packets, which makes `tracer.is_complete` false. `meanwhile` is
    called after each reading of traces.
    """
    with contextlib.closing(tracer), contextlib.closing(ErrorListener()) as errors:

        def read() -> list[Connection]:
            tracer.read(0.1)
            meanwhile()
            return _connections_with_errors(tracer.traces.all, services, errors)

        watched = _await_clients(tracer, read, len(services), wait, wants_more)
        timeout += SYN_REPEAT_MARGIN
        _await_answers(tracer, read, watched, timeout)
        tracer.finish()  # completes the traces of the packets that are still between two hooks
        watched = _connections_with_errors(tracer.traces.all, services, errors)
    for connection in watched:
        # The time for an answer starts with the first request that session replication has let through.
        began = next((trace.seen_at for trace in connection.requests if not is_held_back(trace)), math.inf)
        connection.is_overdue = tracer.is_complete and time.monotonic() - began >= timeout
        connection.began_too_late = (
            tracer.is_complete and not connection.is_overdue and not connection.has_ended
        )
    return watched


def _await_clients(
    tracer: Tracer,
    read: Callable[[], list[Connection]],
    service_count: int,
    wait: float,
    wants_more: Callable[[Sequence[Connection]], bool],
) -> list[Connection]:
    deadline = time.monotonic() + wait
    window_end = math.inf
    watched: list[Connection] = []
    while tracer.is_complete:
        now = time.monotonic()
        if now >= deadline or (now >= window_end and not wants_more(watched)):
            break
        watched = read()
        if len({connection.service.key for connection in watched}) == service_count:
            window_end = min(window_end, now + WINDOW)
    return watched


def _await_answers(
    tracer: Tracer, read: Callable[[], list[Connection]], watched: list[Connection], timeout: float
) -> None:
    end = time.monotonic() + timeout
    while tracer.is_complete and not all(connection.is_settled for connection in watched):
        # After MIN_ATTEMPTS a segment counts as lost for good, so more time would show nothing new.
        is_retransmitting = any(1 < connection.attempts < transfer.MIN_ATTEMPTS for connection in watched)
        deadline = end + timeout if is_retransmitting else end
        if time.monotonic() >= deadline:
            break
        # Leave out the connections that begin in this phase, so that they cannot prolong it. They come last.
        watched = read()[: len(watched)]


def _connections_with_errors(
    traces: Sequence[Trace], services: Sequence[Service], errors: ErrorListener
) -> list[Connection]:
    """Return the connections, each with the ICMP errors about its answers and its forwarded requests."""
    errors.read()
    icmp_traces = [trace for trace in traces if trace.first.protocol in (ICMP, ICMP6)]
    watched = connections((trace for trace in traces if trace.first.protocol not in (ICMP, ICMP6)), services)
    for connection in watched:
        request = connection.requests[-1]
        connection.errors += errors.about(request.first.target, connection.client)
        connection.errors += errors.about(request.last.source, request.last.target)
        hosts = {(error.sender, error.receiver) for error in connection.errors}
        connection.error_traces = [
            trace
            for trace in icmp_traces
            if (trace.first.source.address, trace.first.target.address) in hosts
        ]
    return watched


def is_held_back(trace: Trace) -> bool:
    """Return whether session replication has dropped a packet on purpose, to correct its entry before the
    client retransmits."""
    return trace.is_ended_by_rule and trace.events[-1].table == REPLICATION_TABLE


def connections(traces: Iterable[Trace], services: Sequence[Service]) -> list[Connection]:
    """Group the traces by connection. A client that is redispatched has one with each server."""
    found: list[Connection] = []
    # The first two are keyed by the (source, target) with which a packet arrives at this node.
    by_request: dict[tuple[Endpoint, Endpoint], Connection] = {}
    by_answer: dict[tuple[Endpoint, Endpoint], Connection] = {}
    by_client: dict[Endpoint, Connection] = {}  # for an answer to the client from any other source
    # For an answer from another port of the server, which with FULLNAT is not addressed to the client.
    by_server: dict[tuple[Address, Endpoint], Connection] = {}
    for trace in traces:
        source = trace.first.source
        target = trace.first.target
        if trace.places == ["first_ingress"] and not trace.is_ended_by_rule:
            continue  # seen only at ingress: a bridge, a VLAN or a flowtable has taken it
        connection = by_request.get((source, target))
        if connection is None:
            answered = (
                by_answer.get((source, target))
                or by_client.get(target)
                or by_server.get((source.address, target))
            )
            if answered is not None:
                answered.answers.append(trace)
                continue
            service = _service_opened_by(trace, services)
            if service is None:
                continue
            connection = by_request[source, target] = Connection(service, [trace])
            found.append(connection)
        elif _is_redispatched(trace, connection):
            connection.was_redispatched = True
            connection = by_request[source, target] = Connection(connection.service, [trace])
            found.append(connection)
        else:
            connection.requests.append(trace)
        # The trace is a request. Its answer will arrive with the translated ends swapped.
        by_answer[trace.last.target, trace.last.source] = connection
        by_client[source] = connection
        by_server[trace.last.target.address, trace.last.source] = connection
    return found


def _service_opened_by(trace: Trace, services: Sequence[Service]) -> Service | None:
    for service in services:
        if _can_open_connection(trace, service):
            return service
    return None


def _is_redispatched(trace: Trace, connection: Connection) -> bool:
    """Return whether a repeated SYN has left for another server, after the first one has not answered."""
    if trace.first.flags & (SYN | ACK) != SYN or not trace.has_left or connection.answers:
        return False
    return any(
        earlier.has_left and earlier.last.target != trace.last.target for earlier in connection.requests
    )


def _can_open_connection(trace: Trace, service: Service) -> bool:
    """Return whether a packet can be the first of a connection to the service."""
    key = service.key
    header = trace.first
    if header.target.family is not key.family or header.flags & ACK:
        return False
    if key.endpoint is None:
        return trace.events[0].mark == key.fwmark
    is_port = key.endpoint.port in (0, header.target.port)
    return header.protocol == key.protocol and header.target.address == key.endpoint.address and is_port

"""Turns the traced packets of one client's connection into findings: how far they got, and what ended them.

`watch` collects the traces, `TraceChecks.evaluate` makes a `TraceResult` of them, and `evidence` weighs the
results. A `Finding` says that one `Step` of the doctor's report has passed or failed. It `is_seen` if
the packets of a client show it.

A `Trace` is the passage of one packet through the hooks of netfilter:

- Its `first` header is as it arrived, and its `last` as it left or ended.
- Its `places` are the checkpoints that it has reached: "first_input" is before all other chains of the hook
  `input`, and "last_input" is after them.
- It `has_passed` if it has left this node (`has_left`), or has reached a local program.

A `Connection` has the traces of the client's `requests` and of the server's `answers`:

- It `is_complete` once the handshake has ended, or without TCP once an answer has left.
- It `is_overdue` if it has had the time for an answer, and none of its packets was missed.
- Its `errors` are ICMP errors, each with the `quote` of one of its packets. `error_traces` show how ICMP
  errors between the same hosts have passed through this node.
- Its `service.local` has the service's local addresses for FULLNAT.

The names of our own nftables tables begin with PREFIX. All other rules are the *operator's*.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final, NamedTuple

from keepalive_py.config.keywords.forwarding import TRANSLATED
from keepalive_py.config.model import Forwarding
from keepalive_py.dataplane.fullnat.sysctl import forwarding_command, forwards_from, link_setting
from keepalive_py.diagnosis import transfer
from keepalive_py.diagnosis.firewall import INVALID, Packet
from keepalive_py.diagnosis.firewall_remedies import (
    Match,
    accepting_remedy,
    packets_like,
    too_big_errors,
    traced_way,
)
from keepalive_py.diagnosis.ftp import ADD_HELPER, ON_NFTABLES
from keepalive_py.diagnosis.host import full_conntrack, rp_filter_drops, sysctl_command
from keepalive_py.diagnosis.node_checks import NodeChecks, legacy_tables
from keepalive_py.diagnosis.report import Finding, Step, failed, passed
from keepalive_py.diagnosis.services import Server
from keepalive_py.diagnosis.trace_reader import TraceReader
from keepalive_py.diagnosis.watch import Connection, is_held_back
from keepalive_py.kernel.codecs.nft_rules import Change, Table, rule_name
from keepalive_py.kernel.codecs.nft_trace import DROP, Trace
from keepalive_py.kernel_resources import LIMITS_TABLE, PREFIX
from keepalive_py.net import Address, Family, Protocol
from keepalive_py.problem import Problem, Severity
from keepalive_py.wire.tcp import RST, SYN

# For each way in which a rule can change a packet: the problem's kind, and the start of its text.
MISDIRECTED: Final = {
    Change.NOTRACK: ("not_tracked", "NAT needs connection tracking, but a rule exempts"),
    Change.DNAT: ("diverted", "another translation takes"),
    Change.SNAT: ("diverted", "another translation changes the source of"),
    Change.REWRITE: ("diverted", "a rule rewrites"),
}
# The kinds that say only where a packet was last seen, because no explanation fits.
LAST_RESORTS: Final = ("not_balanced", "cause_unknown")
NETDEV: Final = 5  # NFPROTO_NETDEV
TFTP_PORT: Final = 69
FULL_SIZE: Final = 1500  # bytes; more data than this takes a packet of the usual MTU


class TraceResult(NamedTuple):
    """What one watched connection shows."""

    client: Address
    server: Server | None  # None if none was chosen, or the packets do not show it
    is_complete: bool  # the connection is complete, and no failure was found
    findings: list[Finding]  # the steps that were seen to work
    failure: Finding | None = None
    is_cause_known: bool = False  # `failure` has the cause, and not only the packet's last position
    has_handshake: bool = False  # the handshake is complete, so the client's address is not forged
    may_be_forged: bool = False  # a SYN with a false source would fail in the same way
    is_waiting: bool = False  # the client has connected, but was not seen to get what it has asked for
    has_answer: bool = False  # the client has got data
    is_one_way: bool = False  # the client has delivered data that needs no answer
    began_too_late: bool = False  # the watch ended before an answer was due
    was_redispatched: bool = False  # the client's next SYN went to another server

    @property
    def kind(self) -> str:
        """The kind of its failure, or an empty string."""
        return self.failure.problem.kind if self.failure and self.failure.problem else ""


class _Failure(NamedTuple):
    """Why a connection has failed. The flags become those of its `TraceResult`."""

    finding: Finding
    is_cause_known: bool
    may_be_forged: bool


class TraceChecks:
    """Evaluates one connection; call `evaluate` once.

    `rp_filter_before` is the value of `rp_filter_drops()` before the connection began.
    """

    def __init__(self, checks: NodeChecks, connection: Connection, rp_filter_before: int) -> None:
        self._checks = checks
        self._host = checks.host
        self._rp_filter_before = rp_filter_before
        self._connection = connection
        self._service = connection.service
        # The first request that has passed this node, or else the very first request.
        self._request = max(connection.requests, key=lambda trace: trace.has_passed)
        self._client = self._request.first.source
        self._virtual = self._request.first.target
        self._server = next(filter(self._is_chosen, self._service.servers), None)
        # DR or TUN: the packets are not translated, and the answers do not pass this node.
        self._is_direct_return = self._server is not None and self._server.forwarding not in TRANSLATED
        self._is_balanced = self._server is not None
        if self._server is not None and self._server.forwarding is Forwarding.DR:
            # With DR, the packets to all servers differ only in their MAC address. So the match above was
            # just the first DR server, and the real one is unknown.
            self._server = None
        self._reader = TraceReader(checks, is_direct_return=self._is_direct_return)
        self._findings = [
            passed(Step.CLIENT, f"packets arrive on {self._reader.incoming_link(self._request)}")
        ]

    def evaluate(self) -> TraceResult:
        if is_held_back(self._connection.requests[0]):
            note = "a SYN waits until session replication has deleted a stale entry of its ports"
            self._findings.append(passed(Step.CLIENT, note))
        failure = self._find_failure()
        connection = self._connection
        is_complete = failure is None and connection.is_complete
        if is_complete and not connection.is_waiting:
            self._findings += self._working_steps()
        return TraceResult(
            self._client.address,
            self._server,
            is_complete,
            self._findings,
            failure=None if failure is None else failure.finding,
            is_cause_known=failure is None or failure.is_cause_known,
            may_be_forged=failure is not None and failure.may_be_forged,
            has_handshake=connection.is_complete,
            is_waiting=connection.is_waiting,
            has_answer=connection.has_answer,
            is_one_way=connection.is_one_way,
            began_too_late=connection.began_too_late,
            was_redispatched=connection.was_redispatched,
        )

    def _working_steps(self) -> Iterator[Finding]:
        connection = self._connection
        yield passed(Step.FIREWALL, "the packets of a client pass")
        if connection.has_answer:
            yield passed(Step.SERVER, "a client gets an answer")
            yield passed(
                Step.RETURN_PATH, "the answers reach a client" if connection.is_tcp else "answers leave"
            )
        else:
            yield passed(Step.SERVER, "a client's handshake completes")
        if not connection.has_answer and not self._is_direct_return:
            yield passed(Step.RETURN_PATH, "the answer to a SYN reaches a client")
        if connection.is_tcp and transfer.acknowledged_bytes(connection.requests) > FULL_SIZE:
            yield passed(Step.MTU, "large answers reach a client")

    def _is_chosen(self, server: Server) -> bool:
        """Return whether the request, as it was last seen, fits having been sent to this server."""
        request = self._request
        target = self._request.last.target
        endpoint = server.endpoint
        if server.forwarding in TRANSLATED:  # NAT or FULLNAT
            return target.address == endpoint.address and endpoint.port in (0, target.port)
        # IPVS sends DR and TUN packets through `output`. Without that, only a server on this node can fit.
        if "first_output" not in request.places:
            return "last_input" in request.places and self._host.is_local(endpoint.address)
        # DR keeps the virtual address as the destination. The outer header of TUN has that of the server.
        expected = self._virtual if server.forwarding is Forwarding.DR else endpoint
        return target.address == expected.address

    def _find_failure(self) -> _Failure | None:
        """Return why the connection has failed, or None. Lesser findings are added to `_findings`."""
        connection = self._connection
        request = self._request
        lost = connection.dropped()  # a packet that a rule has ended, and of which no repetition has passed
        if not (connection.is_overdue or connection.is_complete):
            return None  # an answer is not due yet, or packets were missed
        if lost is not None and _is_dropped_by_operator(lost):
            return self._explain_drop(lost)
        if lost is not None and lost.events[-1].table == LIMITS_TABLE:
            self._findings.append(self._beyond_limit(lost))
            return None  # the node does what its configuration asks for
        if self._service.vs.syn_proxy:
            return None  # the SYN proxy consumes the packets and sends its own, so traces prove nothing
        self._findings += self._delay_findings()
        if not request.has_passed or not self._is_balanced:
            if not connection.is_complete:
                return self._explain_not_forwarded(request)
            self._findings.append(self._served_past_balancer(request))
            return None
        self._findings += [
            passed(Step.ROUTE, "a client's packet was sent on"),
            *self._client_address_findings(),
        ]
        if connection.is_complete:
            self._findings += self._other_port_findings()
            return self._explain_too_big() or self._explain_stall()
        return self._explain_incomplete_handshake()

    def _served_past_balancer(self, request: Trace) -> Finding:
        what = "clients are served past the balancer"
        remedy = "remove the rule if it is not wanted"
        problem = Problem("diverted", what, str(self._service.key), self._reader.describe(request), remedy)
        return failed(Step.TABLE, problem)

    def _other_port_findings(self) -> Iterator[Finding]:
        """Yield a finding if all answers leave from another port of the virtual address, as TFTP's do."""
        answers = list(filter(self._connection.is_right_answer, self._connection.answers))
        if answers and all(answer.last.source != self._virtual for answer in answers):
            what = "the answers leave from another port of the virtual address, as those of TFTP do"
            where = str(self._service.key)
            problem = Problem("answer_from_other_port", what, where, self._reader.describe(answers[0]))
            if self._virtual.port == TFTP_PORT:
                problem = replace(problem, severity=Severity.NOTE)
            else:
                problem = replace(
                    problem, remedy="unless the clients expect that, answer from the service's port"
                )
            yield failed(Step.RETURN_PATH, problem, is_seen=True)

    def _delay_findings(self) -> Iterator[Finding]:
        """Yield a warning if a rule has dropped the first SYN, although a repetition has passed."""
        first = self._connection.requests[0]
        if _is_dropped_by_operator(first) and (problem := self._explain_drop(first).finding.problem):
            what = "the firewall drops the first attempt of clients, which delays them"
            yield failed(Step.FIREWALL, replace(problem, what=what, severity=Severity.WARNING))

    def _explain_incomplete_handshake(self) -> _Failure | None:
        """Follow the answer to a request that this node has forwarded correctly."""
        connection = self._connection
        if connection.was_redispatched and connection.answers:
            return None  # the server is only slow, and the client has another by now
        answer = next(filter(connection.is_right_answer, connection.answers), None)
        if answer is None:
            if connection.answers:
                first = connection.answers[0]
                return self._explain_other_port(first) or self._explain_not_forwarded(first)
            return self._explain_no_answer()
        if any(trace.first.flags & RST for trace in connection.requests):
            return None  # a scanner, or a client that has given up
        if answer.first.flags & RST:
            what = "the server refuses the clients"
            remedy = "on the server: let the application listen on that address, and open its port"
            return self._failed(Step.SERVER, "not_listening", what, f"{answer.first.source} resets", remedy)
        if not connection.is_tcp:
            return None
        command = self._reader.route_command(answer)
        remedy = f"check the route of `{command}`, and the source filters behind it"
        what = "the answers leave this node, but the client does not get them"
        evidence = self._reader.describe(answer)
        if connection.errors:
            evidence += f"; {connection.errors[0].quote.detail}"
        return self._failed(Step.RETURN_PATH, "answers_lost", what, evidence, remedy, may_be_forged=True)

    def _explain_other_port(self, answer: Trace) -> _Failure | None:
        """Explain an untranslated answer that the server has sent from another port than it was asked at."""
        asked = self._request.last.target
        source = answer.first.source
        if source.address != asked.address or source.port == asked.port or answer.last.source != source:
            return None
        what = "the server answers from another port, so its answers are not translated"
        remedy = f"on the server: answer from port {asked.port}"
        if self._virtual.port == TFTP_PORT:
            remedy = ON_NFTABLES if self._checks.has_ipvs else ADD_HELPER
        evidence = f"the request went to port {asked.port}; {self._reader.describe(answer)}"
        return self._failed(Step.RETURN_PATH, "answer_from_other_port", what, evidence, remedy)

    def _explain_too_big(self) -> _Failure | None:
        """Explain a segment that is sent again and again, although a router asks for smaller packets."""
        errors = self._connection.too_big()
        if len(errors) < transfer.MIN_ATTEMPTS:
            return None
        error = errors[0]
        traces = self._connection.error_traces
        sender = "server" if error.quote.target == self._client else "client"
        what = f"large packets of the {sender} are lost, because it does not learn the MTU of the path"
        evidence = f"{error.sender} has refused the same segment {len(errors)} times as too big"
        remedy = f"let these ICMP errors pass to the {sender}, also in its own firewall"
        lost = self._failed(Step.MTU, "icmp_lost", what, evidence, remedy)
        if not traces:
            return lost
        dropped = next(filter(_is_dropped_by_operator, traces), None)
        if dropped is None or any(trace.has_passed for trace in traces):
            return self._failed(
                Step.MTU, "icmp_lost", what, f"{evidence}: {self._reader.describe(traces[-1])}", remedy
            )
        # This node's firewall is the cause, so it is the failure. The lost packets become a warning.
        assert lost.finding.problem is not None
        self._findings.append(
            failed(Step.MTU, replace(lost.finding.problem, severity=Severity.WARNING), is_seen=True)
        )
        event = dropped.events[-1]
        table = Table(event.family, event.table)
        what = "the firewall drops the ICMP errors that ask for smaller packets, so large transfers hang"
        evidence = f"{rule_name(table, event.chain, event.handle)}: {evidence}"
        family = self._virtual.family
        remedy = self._accepting_remedy(dropped, Packet(family=family), too_big_errors(family))
        return self._failed(Step.FIREWALL, "firewall_drops", what, evidence, remedy)

    def _explain_stall(self) -> _Failure | None:
        """Explain a connection whose data is retransmitted again and again without an acknowledgement."""
        attempts = self._connection.unacknowledged()
        if len(attempts) < transfer.MIN_ATTEMPTS or not self._connection.is_overdue:
            return None
        trace = attempts[-1]
        sender = "client" if trace in self._connection.requests else "server"
        what = f"the handshake completes, but the data of the {sender} is never acknowledged"
        passage = self._reader.describe(trace)
        evidence = f"the same {trace.first.data} bytes were sent {len(attempts)} times: {passage}"
        remedy = (
            "the cause is unknown; if only large packets are lost, look for a smaller MTU on the way to "
            f"{trace.last.target.address}, and let its ICMP errors pass"
        )
        return self._failed(Step.MTU, "data_unacknowledged", what, evidence, remedy, is_cause_known=False)

    def _client_address_findings(self) -> Iterator[Finding]:
        """Yield whether the server sees the client's address. FULLNAT hides it by design, and is skipped."""
        source = self._request.last.source.address
        if self._server is not None and self._server.forwarding is Forwarding.FNAT:
            return
        if self._is_direct_return or source == self._client.address:
            yield passed(Step.CLIENT_ADDRESS, "the servers see it as source address")
        else:
            yield hidden_clients(str(self._service.key), self._reader.describe(self._request))

    def _explain_no_answer(self) -> _Failure | None:
        """Explain a request that was sent to a server, and for which no answer was traced."""
        request = self._request
        source = self._request.last.source.address
        is_fullnat = self._server is not None and self._server.forwarding is Forwarding.FNAT
        expected = self._service.local if is_fullnat and self._service.local else (self._client.address,)
        is_source_right = self._is_direct_return or source in expected or self._host.is_local(source)
        if not is_source_right:
            failure = self._explain_rewrite(request, Change.SNAT, Change.NOTRACK)
            if failure:
                return failure
        if not self._connection.is_tcp:
            return None  # it may need no answer
        taken_route = self._host.route(request.last.target.address, self._reader.arrival(request))
        usual_route = self._host.route(request.last.target.address, None)  # of this node's own packets
        # If the routes differ, an `ip rule` sends forwarded packets another way, which is taken as the cause.
        is_policy_routed = taken_route is not None and str(taken_route) != str(usual_route)
        what = "the requests leave this node, but " + (
            "the handshake does not complete" if self._is_direct_return else "no answer comes back"
        )
        if is_policy_routed:
            command = self._reader.route_command(request)
            remedy = (
                f"the routing policy sends them another way than the checks: see `{command}` and `ip rule`"
            )
        elif self._is_direct_return:
            remedy = f"unless {self._client.address} is forged, check the server's route back to it"
        else:
            remedy = "on the server: check the firewall, the listener and the route back"
        return self._failed(
            Step.SERVER,
            "no_answer",
            what,
            self._reader.describe(request),
            remedy,
            is_cause_known=is_policy_routed,
            may_be_forged=self._is_direct_return and not is_policy_routed,
        )

    # ------------------------------------------------------------ packets that end on this node

    def _explain_drop(self, trace: Trace) -> _Failure:
        event = trace.events[-1]
        header = trace.last
        source = header.source
        target = header.target
        protocol = Protocol(header.protocol) if target.port else None
        packet = Packet(
            family=target.family, protocol=protocol, target=target.address, target_port=target.port
        )
        if trace in self._connection.answers:
            packet = Packet(
                family=source.family, protocol=protocol, source=source.address, source_port=source.port
            )
        elif not header.flags & SYN and self._checks.drop_of_invalid(self._service):
            packet = replace(packet, state=INVALID)
        table = Table(event.family, event.table)
        what = (
            f"the firewall {'drops' if event.verdict == DROP else 'takes away'} {self._packets_label(trace)}"
        )
        evidence = f"{rule_name(table, event.chain, event.handle)}: {self._reader.describe(trace)}"
        # Conntrack knows a packet by the time that it is forwarded, but not at the hooks of an interface.
        is_forwarded = (
            trace.places[-1:] in (["first_forward"], ["first_postrouting"]) and event.family != NETDEV
        )
        match = self._checks.forwarded_match(self._service, packet) if is_forwarded else packets_like(packet)
        # Between a FULLNAT node and its server, a packet does not have the client's address.
        client = self._client.address if self._client.address in (source.address, target.address) else None
        remedy = self._accepting_remedy(trace, packet, match, client)
        return self._failed(Step.FIREWALL, "firewall_drops", what, evidence, remedy)

    def _accepting_remedy(
        self, dropped: Trace, packet: Packet, match: Match, client: Address | None = None
    ) -> str:
        event = dropped.events[-1]
        if dropped.incoming and "first_output" not in dropped.places:
            packet = replace(packet, incoming=(dropped.incoming, self._reader.incoming_link(dropped)))
        table = Table(event.family, event.table)
        way = traced_way(dropped.events)
        return accepting_remedy(self._checks.ruleset, table, way, packet, match, client)

    def _beyond_limit(self, trace: Trace) -> Finding:
        what = "`max_connections` or `max_connection_rate` drops new connections"
        remedy = "`keepalive-ctl status` names the limit; raise it if these clients are to be served"
        problem = Problem("limit_reached", what, str(self._service.key), self._reader.describe(trace), remedy)
        return failed(Step.FIREWALL, problem, is_seen=True)

    def _explain_not_forwarded(self, trace: Trace) -> _Failure:
        """Explain a packet that no rule of the operator has dropped, but that was not passed on correctly."""
        if failure := self._explain_rewrite(trace, Change.NOTRACK, Change.DNAT, Change.REWRITE):
            return failure
        if trace.has_left and (failure := self._explain_rewrite(trace, Change.SNAT)):
            return failure
        # The packet has vanished within prerouting, where conntrack drops it if its table is full.
        if trace.places[-1:] == ["first_prerouting"] and (full := full_conntrack()):
            return self._failed(Step.FORWARDING, *full)
        # The packet has passed prerouting and reached no further hook, so the routing has dropped it.
        if trace.places[-1:] == ["last_prerouting"]:
            return self._explain_routing_failure(trace)
        is_answer = trace in self._connection.answers
        if is_answer and (failure := self._explain_rewrite(self._request, Change.NOTRACK)):
            return failure
        if is_answer:
            what = "the answers of the server were not seen to leave from the virtual address"
            return self._last_resort(trace, "cause_unknown", what)
        return self._last_resort(
            trace, "not_balanced", "the packets of clients were not seen to reach a server"
        )

    def _explain_rewrite(self, trace: Trace, *suspects: Change) -> _Failure | None:
        """Return a failure if an operator's rule has changed the packet in one of the ways in `suspects`."""
        # The nftables dataplane and FULLNAT need conntrack. Plain IPVS has its own table of connections.
        needs_tracking = not self._checks.has_ipvs or bool(self._service.local)
        for change, name in self._reader.changes(trace):
            is_harmless = change is Change.NOTRACK and not needs_tracking
            if change in suspects and not is_harmless:
                kind, text = MISDIRECTED[change]
                what = f"{text} {self._packets_label(trace)}"
                remedy = f"remove {name}, or exempt the service from it"
                return self._failed(Step.FIREWALL, kind, what, self._reader.describe(trace), remedy)
        return None

    def _explain_routing_failure(self, trace: Trace) -> _Failure:
        """Name the test of the kernel's routing that has failed."""
        source = trace.last.source.address
        target = trace.last.target.address
        link = self._reader.incoming_link(trace)
        family = trace.last.target.family
        step = Step.ROUTE
        packets = self._packets_label(trace)
        if target.is_loopback:
            kind = "loopback_server"
            what = f"the kernel does not route {packets} to a loopback address"
            remedy = "give the server an address of an interface"
        elif not self._host.is_local(target) and not forwards_from(family, link):
            step = Step.FORWARDING
            kind = "forwarding_off"
            what = f"{link} does not forward {packets}"
            remedy = forwarding_command(family)
            if family is Family.INET and link_setting(family, "all", "forwarding"):
                remedy = sysctl_command(family, "forwarding", 1, link)
        elif self._host.is_local(source):
            kind = "own_source"
            what = f"{packets} come through this node from its own address, {source}"
            remedy = f"give the client another address than {source}"
            if trace in self._connection.answers:
                remedy = "on the server: ip route replace default via ROUTER"
                remedy += f"; or here: {sysctl_command(family, 'accept_local', 1, link)}"
        elif rp_filter_drops() > self._rp_filter_before and self._host.route(target) is not None:
            kind = "rp_filter"
            what = f"rp_filter drops {packets}: the route to {source} is not on {link}"
            remedy = self._rp_filter_remedy(trace, link)
        elif self._host.route(target, self._reader.arrival(trace)) is not None:
            return self._last_resort(trace, "cause_unknown", f"{packets} end on this node")
        else:
            kind = "no_route_to_client" if target == self._client.address else "no_route"
            what = f"this node has no route for {packets}"
            command = self._reader.route_command(trace)
            remedy = f"correct the routes or `ip rule`, until `{command}` finds one"
            if self._host.route(target) is None and not self._host.has_routing_policy(family):
                remedy = self._checks.remedies.add_route(target, is_client=target == self._client.address)
        return self._failed(step, kind, what, self._reader.describe(trace), remedy)

    def _rp_filter_remedy(self, trace: Trace, link: str) -> str:
        """The loose mode on this link is enough, and keeps the filter of the others. But it too drops a
        packet whose source has no route, or whose link has no address."""
        source = trace.last.source.address
        if self._host.route(source) is None:
            return self._checks.remedies.add_route(source, is_client=source == self._client.address)
        if any(index == trace.incoming and own.version == 4 for index, own in self._host.addresses):
            return sysctl_command(Family.INET, "rp_filter", 2, link)
        return sysctl_command(Family.INET, "rp_filter", 0, "all", link)

    def _last_resort(self, trace: Trace, kind: str, what: str) -> _Failure:
        """Report what was seen of a packet for which no explanation fits, and guess no cause."""
        evidence = self._reader.describe(trace)
        if tables := legacy_tables(self._virtual.family):
            evidence += f"; the doctor cannot read the tables {', '.join(tables)} of iptables-legacy"
        remedy = f"follow the packets with `tcpdump -ni any host {self._client.address}`"
        if any(server.uthreshold for server in self._service.vs.real_servers):
            remedy = f"see whether `keepalive-ctl status` names servers at their `uthreshold`; else {remedy}"
        what += "; the cause is unknown"
        return self._failed(Step.FORWARDING, kind, what, evidence, remedy, is_cause_known=False)

    # ------------------------------------------------------------ texts

    def _failed(
        self,
        step: Step,
        kind: str,
        what: str,
        evidence: str,
        remedy: str,
        *,
        is_cause_known: bool = True,
        may_be_forged: bool = False,
    ) -> _Failure:
        where = self._service.name_of(self._server) if self._server else str(self._service.key)
        problem = Problem(kind, what, where, evidence, remedy, Severity.CRITICAL)
        return _Failure(failed(step, problem, is_seen=True), is_cause_known, may_be_forged)

    def _packets_label(self, trace: Trace) -> str:
        return "the packets of clients" if trace in self._connection.requests else "the answers of the server"


def _is_dropped_by_operator(trace: Trace) -> bool:
    return trace.is_ended_by_rule and not trace.events[-1].table.startswith(PREFIX)


def hidden_clients(where: str, evidence: str) -> Finding:
    what = "source NAT hides the addresses of the clients from the servers"
    remedy = "if the servers need them: exempt the service from that rule, and route the answers to this node"
    return failed(Step.CLIENT_ADDRESS, Problem("client_address_hidden", what, where, evidence, remedy))

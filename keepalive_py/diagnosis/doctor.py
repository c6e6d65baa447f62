"""`keepalive-ctl doctor` for virtual servers: follows a connection through this node, step by step.

For each service, `Doctor.examine` collects findings from four sources:

1. the configuration, the table and the kernel's settings (`setup_checks`, `node_checks`);
2. the traced packets of real clients, each connection summed up as a `TraceResult` (`watch`, `trace_checks`);
3. probes to the real servers (`path_checks`);
4. samples of the kernel's connections, which show completed and stuck handshakes (`connection_history`).

`evidence.weigh` then decides from what clients were seen to do which findings are critical.

- A `Service` is one address and port, or one firewall mark, of a virtual server. Its `Report` is a list of
  `Finding`s. Each says that one `Step` of a connection has passed, has failed, or is untested.
- A service's `key` is what clients connect to, and `table_key` its entry in the kernel's table. They differ
  if the daemon serves a whole group through one firewall mark.
- A service `may_answer_late` if an `expected_problem` line says so, as for long polling.
- A *sample* has the TCP connections among the first entries of IPVS or conntrack, each as a `Session`.
- A `Path` is the way from this node to one real server, with the probes that test it.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from ipaddress import ip_address
from typing import Any, Final

from keepalive_py.config.language.diagnostics import Diagnostic
from keepalive_py.config.model import Config, Forwarding, VirtualServer
from keepalive_py.dataplane import agent_of, choose, in_use
from keepalive_py.dataplane.access.policy import Policies
from keepalive_py.dataplane.fullnat.sysctl import CONNTRACK, is_forwarding_off, read_sysctl
from keepalive_py.dataplane.fwmark import FwmarkDataplane
from keepalive_py.dataplane.interface import Dataplane, ServiceCounters
from keepalive_py.dataplane.ipvs import IpvsDataplane
from keepalive_py.diagnosis import blockers, mtu
from keepalive_py.diagnosis.config_checks import repaired_settings, virtual_server_at
from keepalive_py.diagnosis.connection_history import TRACKED_CONNECTIONS, ConnectionHistory
from keepalive_py.diagnosis.coverage import Coverage
from keepalive_py.diagnosis.differences import DefeatedRules
from keepalive_py.diagnosis.evidence import Evidence, weigh
from keepalive_py.diagnosis.half_open import (
    HALF_OPEN,
    MIN_STUCK,
    UNPROVEN,
    read_sample,
)
from keepalive_py.diagnosis.handshakes import Handshakes
from keepalive_py.diagnosis.host import local_programs, rp_filter_drops
from keepalive_py.diagnosis.node_checks import NodeChecks
from keepalive_py.diagnosis.owners import questions, second_owners
from keepalive_py.diagnosis.path_checks import Path
from keepalive_py.diagnosis.prober import Prober, WhoHas
from keepalive_py.diagnosis.reach_checks import moved_connections, withdrawn_address
from keepalive_py.diagnosis.report import Finding, Outcome, Report, Step, failed, passed, untested
from keepalive_py.diagnosis.services import Server, Service, services_of
from keepalive_py.diagnosis.setup_checks import client_address_finding, forwarding_finding, table_finding
from keepalive_py.diagnosis.suspects import suspects
from keepalive_py.diagnosis.trace_checks import TraceChecks, TraceResult
from keepalive_py.diagnosis.unanswered_requests import (
    advice_for_late_answers,
    closing_servers,
    may_answer_late,
    silent_servers,
)
from keepalive_py.diagnosis.watch import Connection, watch
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.listeners import Listener
from keepalive_py.kernel.namespaces import thread_net
from keepalive_py.kernel.nft_tracer import Tracer
from keepalive_py.net import DPVS, IPVS, KERNEL_DATAPLANES, NFTABLES, Address, Endpoint, Family
from keepalive_py.plan.fwmarks import NO_MARKS, FwmarkSettings, allocate
from keepalive_py.plan.table import ServiceKey, Table
from keepalive_py.problem import Problem, Severity
from keepalive_py.sessions.model import Session
from keepalive_py.sessions.owners import Owners

# By packed virtual address. The key None has all sessions, for the services by firewall mark.
SessionsByAddress = dict[bytes | None, list[Session]]

MAX_PROBED: Final = 128  # real servers of one run
MAX_WATCHED: Final = 16  # services of one run
SAMPLE_GAP: Final = 1.0  # s after which a handshake counts as stuck
ONLY_HANDSHAKES: Final = (
    "handshakes complete, but no client was seen to get an answer; --timeout waits longer"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class DaemonView:
    """What a running daemon tells the doctor.

    `toa_trouble` is about the insertion of client addresses (TOA). It is "" if that works, the reason if it
    fails, and None if the daemon does not insert them. `handshakes` asks the daemon for the recent handshakes
    of clients, and returns None if the daemon does not provide them.
    """

    dataplane: str
    problems: Sequence[Problem] = ()
    toa_trouble: str | None = None
    handshakes: Callable[[], Mapping[str, Any] | None] = lambda: None


@dataclass(slots=True)
class Examination:
    """The result of a run. `gaps` say why steps that matter could not be examined."""

    reports: list[Report] = field(default_factory=list)
    gaps: list[str] = field(default_factory=list)
    instances: list[Report] = field(default_factory=list)
    files_differ: bool = False  # the files differ from the running configuration, which was examined


class Doctor:
    """One run of the doctor, in the network namespace of the calling thread.

    `timeout` is the time for an answer, in seconds; a run waits for it three times at most. `wait` is the
    time to wait for the first client. If `client` is given, only that client is watched.
    """

    def __init__(
        self, config: Config, diagnostics: Sequence[Diagnostic], daemon: DaemonView | None, timeout: float,
        wait: float = 0, client: Address | None = None,
    ) -> None:  # fmt: skip
        self._config = config
        self._owners = Owners.of_config(config)  # finds the service and the server of a Session
        self._daemon = daemon
        self._timeout = timeout
        self._wait = wait
        self._client = client
        if daemon:
            self._dataplane = daemon.dataplane
        else:
            self._dataplane = DPVS if agent_of(config) else in_use()
        # The problems that the configuration itself shows, each with its virtual server.
        self._config_problems = [
            (virtual_server_at(config, span), problem) for span, problem in repaired_settings(diagnostics)
        ]
        self._access_policies = Policies(config)
        self._table: Table | None = None  # None if it cannot be read
        self._counters: dict[ServiceKey, ServiceCounters] = {}
        self._result = Examination()
        # Sorts the sampled connections by their handshake into `stuck` and `completed`. `new` has the
        # completed connections that began during this run.
        self._history = ConnectionHistory(self._sample)
        # For each service, the finding about its servers that no watched client has tried.
        self._coverage_findings: dict[ServiceKey, Finding] = {}

    def examine(self, virtual_servers: Sequence[VirtualServer], only: Endpoint | None = None) -> Examination:
        """Examine these virtual servers. `only` selects one address of a group; its port 0 stands for any.
        Raises KeepaliveError, OSError."""
        has_tunnels = any(rs.forwarding is Forwarding.TUN for vs in virtual_servers for rs in vs.real_servers)
        try:
            asyncio.run(self._read_table(with_counters=has_tunnels))
        except (KeepaliveError, OSError) as error:
            self._result.gaps.append(f"cannot read the table: {error}")
        examined = self._begin_reports(virtual_servers, only)
        if self._dataplane in KERNEL_DATAPLANES:
            with contextlib.closing(NodeChecks(self._config, self._dataplane)) as checks:
                self._examine_kernel(checks, examined)
        else:
            self._result.gaps.append(
                f"the packets of the dataplane {self._dataplane} do not pass this kernel"
            )
        return self._result

    def _begin_reports(
        self, virtual_servers: Sequence[VirtualServer], only: Endpoint | None
    ) -> list[tuple[Service, Report]]:
        """Return each selected service with a report of the findings that apply to every dataplane.

        In the returned services, the sorry server counts as one of the `servers`.
        """
        has_daemon = self._daemon is not None
        toa_trouble = self._daemon.toa_trouble if self._daemon else None
        has_marks = self._dataplane == IPVS and FwmarkSettings.of(self._config.global_defs) is not None
        # Without an earlier allocation, `allocate` finds the daemon's marks of groups in the kernel's table.
        marks = allocate(self._config, NO_MARKS, self._table or {}) if has_marks else NO_MARKS
        examined = []
        for service in services_of(self._config, virtual_servers, marks):
            if only is None or service.is_at(only):
                report = Report(str(service.key), self._configuration_findings(service))
                report.findings.append(
                    table_finding(
                        service, self._table, self._dataplane, self._daemon_problems, has_daemon=has_daemon
                    )
                )
                examined.append((replace(service, servers=service.servers + service.sorry), report))
        for service, report in examined:
            report.findings.append(
                client_address_finding(
                    service, self._config, self._dataplane, toa_trouble, has_daemon=has_daemon
                )
            )
            self._result.reports.append(report)
        return examined

    def _examine_kernel(self, checks: NodeChecks, examined: Sequence[tuple[Service, Report]]) -> None:
        """Watch clients, examine the node, probe the servers, and weigh all of that."""
        # If the connections cannot be read, the next sample reports that.
        with contextlib.suppress(KeepaliveError, OSError):
            if self._table:
                self._history.record_preexisting(self._dataplane)  # so that later ones count as `new`
        self._history.take_baseline()  # notes the handshakes that are half open already, for an unknown time
        traced = self._watch(checks, examined)
        paths = self._examine_node(checks, examined)
        sample = self._probe(checks, examined, paths, traced)
        self._weigh(checks, examined, traced, sample)

    # ------------------------------------------------------------ the node

    async def _read_table(self, *, with_counters: bool) -> None:
        """Read the table without changing the host: without loading a module, and without the FULLNAT layer,
        which would set up what it needs."""
        dataplane: Dataplane
        if self._dataplane in (DPVS, NFTABLES):
            dataplane = await choose(
                self._dataplane, warn=self._result.gaps.append, agent=agent_of(self._config)
            )
        elif self._dataplane == IPVS and (thread_net() / "ip_vs").exists():
            dataplane = IpvsDataplane()
            await dataplane.open()
            if settings := FwmarkSettings.of(self._config.global_defs):
                dataplane = FwmarkDataplane(dataplane, settings)
                await dataplane.open()
        else:
            # IPVS without its module has no services. Any other dataplane cannot be read from here.
            self._table = {} if self._dataplane == IPVS else None
            return
        try:
            self._table = await dataplane.read()
            self._counters = await dataplane.counters() if with_counters else {}
        finally:
            await dataplane.close()

    def _configuration_findings(self, service: Service) -> list[Finding]:
        failures = [
            failed(Step.CONFIGURATION, problem) for vs, problem in self._config_problems if vs is service.vs
        ]
        methods = sorted({server.forwarding.value for server in service.servers})
        return failures or [
            passed(Step.CONFIGURATION, f"{', '.join(methods)}, real servers: {len(service.servers)}")
        ]

    @property
    def _daemon_problems(self) -> Sequence[Problem]:
        return self._daemon.problems if self._daemon else ()

    def _examine_node(
        self, checks: NodeChecks, examined: Sequence[tuple[Service, Report]]
    ) -> list[list[Path]]:
        """Add the findings that need no packet. Return for each service the paths that are to be probed."""
        off = frozenset(filter(is_forwarding_off, Family))
        faults = blockers.HostFaults(
            forwarding_off=off, routed_methods=checks.routed_methods, has_ipvs=checks.has_ipvs
        )
        paths: list[list[Path]] = []
        budget = MAX_PROBED
        for service, report in examined:
            report.findings += [
                *checks.examine(service, self._table),
                forwarding_finding(checks, service, self._table, faults),
            ]
            report.findings += withdrawn_address(self._config, checks.host, service, self._daemon_problems)
            report.findings += moved_connections(self._config, service)
            if len(service.servers) > budget:
                note = f"one run probes {MAX_PROBED} real servers: name the service"
                report.findings.append(untested(Step.SERVER, note))
            paths.append(list(self._paths(checks, service, service.servers[:budget])))
            budget -= min(budget, len(service.servers))
        return paths

    # ------------------------------------------------------------ the clients

    def _watch(
        self, checks: NodeChecks, examined: Sequence[tuple[Service, Report]]
    ) -> dict[ServiceKey, list[TraceResult]]:
        """Trace the packets of real clients, and return the results for each service."""
        services = list({service.key: service for service, _ in examined[:MAX_WATCHED]}.values())
        traced: dict[ServiceKey, list[tuple[Connection, TraceResult]]] = {}
        origin = f"from {self._client} " if self._client else ""
        note = f"no client {origin}has arrived in {self._wait:g} s"
        note += ": connect while the doctor waits (--wait, --client)"
        devices = [link.name for link in checks.host.links.values() if link.is_up and not link.is_loopback]
        with_conntrack = _is_conntrack_in_use(checks, services)
        try:
            if services and self._wait:
                drops_before = rp_filter_drops()
                keys = [service.key for service in services]
                tracer = Tracer(keys, self._client, devices, with_conntrack=with_conntrack)
                for connection in self._trace_connections(tracer, services):
                    result = TraceChecks(checks, connection, drops_before).evaluate()
                    traced.setdefault(connection.service.key, []).append((connection, result))
        except (KeepaliveError, OSError) as error:
            note = f"cannot watch packets: {error}; use tcpdump, and the counters of the firewall"
        unwatched_note = f"one run watches {MAX_WATCHED} services: name the service"
        for index, (service, report) in enumerate(examined):
            # Only a default: `weigh` drops it if a trace has a result for this step.
            report.findings.append(untested(Step.CLIENT, note if index < MAX_WATCHED else unwatched_note))
            report.findings += closing_servers(traced.get(service.key, ()))
            if not may_answer_late(service, self._config.global_defs.expected_problems):
                report.findings += silent_servers(traced.get(service.key, ()), self._timeout)
        return {key: [result for _, result in evaluated] for key, evaluated in traced.items()}

    def _trace_connections(self, tracer: Tracer, services: Sequence[Service]) -> list[Connection]:
        """Watch until a client has tried each server, or the time is up.

        The findings about the servers that no client has tried go into `_coverage_findings`.
        """
        table = self._table or {}
        expected = self._config.global_defs.expected_problems
        coverages = {
            service.key: Coverage(service, table[service.table_key], partial(self._listed_server, service))
            for service in services
            if service.table_key in table and not may_answer_late(service, expected)
        }

        def wants_more(connections: Sequence[Connection]) -> bool:
            return any(coverage.wants_more(connections) for coverage in coverages.values())

        connections = watch(
            tracer, services, self._wait, self._timeout, self._history.observe_if_due, wants_more
        )
        self._history.reset_look_up_interval()  # the last sample may lack the last clients
        for key, coverage in coverages.items():
            if finding := coverage.finding(connections):
                self._coverage_findings[key] = finding
        return connections

    def _listed_server(self, service: Service, client: Endpoint) -> Server | None:
        """Return the server of a client according to the kernel's connections; packets of DR do not show it.

        Return None if the client is not found, or if the kernel has more connections than fit into a sample.
        """
        session = self._history.session_of(client)
        sessions = [] if session is None else [session]
        return next((server for _, server in self._sessions_of(service, sessions)), None)

    # ------------------------------------------------------------ the servers

    def _paths(self, checks: NodeChecks, service: Service, servers: Sequence[Server]) -> Iterator[Path]:
        """Yield the paths to the servers that have a route. The failure of a server is only a warning if it
        gets no connections while others do."""
        entry = (self._table or {}).get(service.table_key)
        serving = {destination.endpoint.address for destination in entry.serving()} if entry else set()
        router_fault = next(
            (problem for problem in self._daemon_problems if problem.kind == "routing_daemon_silent"), None
        )
        for server in servers:
            route = checks.host.route(server.endpoint.address)
            if route is not None:
                is_out_of_rotation = serving and server.endpoint.address not in serving
                yield Path(
                    checks,
                    service,
                    server,
                    route,
                    Severity.WARNING if is_out_of_rotation else Severity.CRITICAL,
                    router_fault,
                )

    def _probe(
        self,
        checks: NodeChecks,
        examined: Sequence[tuple[Service, Report]],
        paths_by_service: Sequence[list[Path]],
        traced: Mapping[ServiceKey, Sequence[TraceResult]],
    ) -> list[Session]:
        """Probe the servers and add the findings. Return the last sample of the kernel's connections."""
        first_sample = self._history.observe()
        try:
            prober = Prober()
        except OSError as error:
            self._result.gaps.append(f"cannot send probes: {error.strerror}; run this as root")
            for _, report in examined:
                report.findings.append(untested(Step.SERVER, "no probe could be sent"))
            self._ask_daemon()
            return first_sample
        with contextlib.closing(prober):
            neighbours = self._send_probes(checks, prober, paths_by_service, first_sample)
        last_sample = self._history.take_last_sample()
        self._ask_daemon()
        for (service, report), service_paths in zip(examined, paths_by_service, strict=True):
            if service_paths:
                report.findings += second_owners(checks.host, service, prober, neighbours, checks.managed)
            for path in service_paths:
                report.findings += path.findings(prober)
            # A critical finding already explains any stuck connection, so the connections would add nothing.
            if service_paths and not report.has_failed:
                report.findings += self._connection_findings(
                    prober, service_paths, last_sample, traced.get(service.key, ())
                )
        return last_sample

    def _send_probes(
        self,
        checks: NodeChecks,
        prober: Prober,
        paths_by_service: Sequence[list[Path]],
        sample: Sequence[Session],
    ) -> Mapping[tuple[int, Address], bytes]:
        """Send the probes in two rounds, and return the kernel's neighbour table.

        The first round has a `direct` probe to each server, and asks by ARP who else has the services'
        addresses. From its results, `Path.plan` chooses the `probes` of the second round.
        """
        paths = [path for service_paths in paths_by_service for path in service_paths]
        began = time.monotonic()
        arp_requests: list[WhoHas] = []
        for service_paths in paths_by_service:
            if service_paths:
                arp_requests += questions(checks.host, service_paths[0].service)
        prober.run((path.direct for path in paths), self._timeout, arp_requests)
        neighbours = checks.host.neighbours()
        for path in paths:
            path.plan(prober, neighbours)
        prober.run((probe for path in paths for probe in path.probes), self._timeout)
        has_tunnels = any(path.method is Forwarding.TUN for path in paths)
        # Wait before the next sample, so that it can tell stuck handshakes from new ones. For tunnels, the
        # prober meanwhile notices clients that ignore the MTU.
        if any(has_tunnels or session.state in HALF_OPEN for session in sample):
            prober.listen(began + SAMPLE_GAP - time.monotonic())
        return neighbours

    # ------------------------------------------------------------ the connections

    def _ask_daemon(self) -> None:
        """Add the handshakes that the daemon has recorded to the history."""
        reply = self._daemon.handshakes() if self._daemon else None
        if reply:
            self._history.merge(Handshakes.from_json(reply))

    def _sessions_of(self, service: Service, sessions: Iterable[Session]) -> Iterator[tuple[Session, Server]]:
        """Yield the connections of a service, each with its server."""
        # Reversed, so that a real server wins over a sorry server with the same endpoint.
        servers = {server.endpoint: server for server in reversed(service.servers)}
        virtual = service.address and service.address.packed
        for session in sessions:
            # `virtual` is None for a service by firewall mark, which may have any address.
            if virtual in (None, session.virtual):
                for key, endpoint in self._owners.members(session):
                    if key == service.key and endpoint in servers:
                        yield session, servers[endpoint]

    def _sample(self, dataplane: str = "") -> list[Session]:
        """Sample the connections of `dataplane`, by default the one in use. Return [] without a table."""
        try:
            return read_sample(dataplane or self._dataplane) if self._table else []
        except (KeepaliveError, OSError) as error:
            self._result.gaps.append(f"cannot read the connections: {error}")
            return []

    def _connection_findings(
        self, prober: Prober, paths: Sequence[Path], sample: Sequence[Session], traces: Sequence[TraceResult]
    ) -> Iterator[Finding]:
        """Yield the findings about the return path and the tunnel's MTU that the connections of clients
        show."""
        # With "answers_lost" the server has answered, although the client has not got the answer.
        has_lost_answers = any(result.kind == "answers_lost" for result in traces)
        silent = {result.server for result in traces if result.kind == "no_answer"}
        # Fewer than MIN_STUCK stuck connections in the whole service may come from stray packets. They then
        # count only against a server that has served no client.
        is_stray = len(list(self._sessions_of(paths[0].service, self._history.stuck))) < MIN_STUCK
        for path in paths:
            one_server = replace(path.service, servers=(path.server,))
            has_served = any(self._sessions_of(one_server, self._history.completed.values()))
            has_new = any(self._sessions_of(one_server, self._history.new.values()))
            stuck = [session for session, _ in self._sessions_of(one_server, self._history.stuck)]
            if is_stray and has_served:
                stuck = []
            is_answering = has_lost_answers and path.server not in silent
            finding = path.return_path(
                prober, stuck, has_served=has_served, has_new=has_new, is_answering=is_answering
            )
            if finding is not None:
                yield finding
            if path.method is Forwarding.TUN and not path.route.is_local:
                counters = self._counters.get(path.service.table_key)
                states = [session.state for session, _ in self._sessions_of(one_server, sample)]
                most_are_open = 2 * states.count("ESTABLISHED") > len(states)
                yield mtu.tunnel_finding(path, prober, counters.service if counters else None, most_are_open)

    # ------------------------------------------------------------ weighing the evidence

    def _weigh(
        self,
        checks: NodeChecks,
        examined: Sequence[tuple[Service, Report]],
        traced: Mapping[ServiceKey, Sequence[TraceResult]],
        sample: Sequence[Session],
    ) -> None:
        """Collect for each service the evidence of its clients, and revise its findings by that."""
        programs = local_programs()
        by_address = _by_address([*sample, *self._history.completed.values()])
        conntrack_by_address = self._conntrack_sample(checks, fallback=by_address)
        defeated_rules = DefeatedRules(checks, self._access_policies)
        half_open = self._history.certainly_stuck()
        for service, report in examined:
            virtual_address = service.address.packed if service.address else None
            all_traces = traced.get(service.key, [])
            denied = self._denied_clients(service, all_traces)
            traces = self._relevant_traces(service, all_traces, denied)
            evidence = self._evidence(service, traces, by_address.get(virtual_address, []), half_open)
            if not traces:
                tracked = conntrack_by_address.get(virtual_address, [])
                report.findings += self._suspect_findings(checks, service, tracked, evidence)

            report.is_waiting = _clients_only_wait(traces)
            report.is_seen = _has_connected_client(evidence) and not report.is_waiting
            may_be_unused = _may_lack_remote_clients(checks, service, evidence.served, programs)
            report.findings = weigh(service, report.findings, replace(evidence, may_be_unused=may_be_unused))

            # The remaining findings are not weighed.
            self._add_unobserved_steps(service, report)
            report.findings += [
                failed(Step.FIREWALL, problem) for problem in defeated_rules.problems(service, self._table)
            ]
            # If other clients are served, the access list just does its job, and is not reported.
            if denied and not report.is_seen:
                client, why = next(iter(denied.items()))
                report.findings.append(self._denied_finding(service, client, why))

    def _conntrack_sample(self, checks: NodeChecks, fallback: SessionsByAddress) -> SessionsByAddress:
        """Sample conntrack if IPVS uses it: only conntrack shows that a NAT rule has changed a source."""
        if checks.has_ipvs and read_sysctl(CONNTRACK) == "1":
            return _by_address(self._sample(NFTABLES))  # that dataplane's connections are those of conntrack
        return fallback

    def _suspect_findings(
        self, checks: NodeChecks, service: Service, tracked: Iterable[Session], evidence: Evidence
    ) -> Iterator[Finding]:
        """Yield the findings about rules that may disturb a service of which no client was traced."""
        # If the rules cannot be read, `NodeChecks` has reported that at its firewall step.
        with contextlib.suppress(KeepaliveError, OSError):
            translations = self._sessions_of(service, tracked)
            yield from suspects(checks, service, translations, has_served=bool(evidence.served))

    def _relevant_traces(
        self, service: Service, traces: Sequence[TraceResult], denied: Collection[Address]
    ) -> list[TraceResult]:
        """Return the traces without the failures and delays that the configuration asks for or expects."""
        # A client that an access list denies is meant to fail, and says nothing about the service.
        relevant = [result for result in traces if result.client not in denied or result.is_complete]
        if may_answer_late(service, self._config.global_defs.expected_problems):
            return [result._replace(is_waiting=False) for result in relevant]
        return relevant

    def _evidence(
        self,
        service: Service,
        traced: Sequence[TraceResult],
        sessions: Iterable[Session],
        half_open: Iterable[Session],
    ) -> Evidence:
        """Return which clients of this service were traced, were served, are stuck, or are new."""
        # The UNPROVEN states, such as SYN_RECV and CLOSE, do not show that the handshake was completed.
        proven = [session for session in sessions if session.state not in UNPROVEN]
        served = {client for client, _ in self._clients_of(service, proven)}
        stuck = self._clients_of(service, half_open)
        new = set(self._clients_of(service, self._history.new.values()))
        has_new_client = bool(new)
        if self._client:
            new = {(client, server) for client, server in new if client == self._client}
        return Evidence(
            traced=traced,
            served=served,
            stuck=stuck if len(stuck) >= MIN_STUCK else (),
            is_client_named=self._client is not None,
            new=new,
            has_new_client=has_new_client,
        )

    def _add_unobserved_steps(self, service: Service, report: Report) -> None:
        """Report the servers that no client has tried, and that clients still wait for an answer."""
        if coverage := self._coverage_findings.get(service.key):
            report.findings.append(coverage)
            # With a `gap`, the service's result is unknown although clients were served.
            report.gap = coverage.note if coverage.outcome is Outcome.UNTESTED else ""
        if report.is_waiting:
            advice = advice_for_late_answers(service)
            report.findings.append(untested(Step.SERVER, f"{ONLY_HANDSHAKES}; {advice}"))
            report.findings.append(untested(Step.RETURN_PATH, ONLY_HANDSHAKES))

    def _denied_clients(self, service: Service, traces: Sequence[TraceResult]) -> dict[Address, str]:
        """Return the watched clients that an access list denies, each with the reason."""
        clients = [self._client] if self._client else [result.client for result in traces]
        denied = {}
        for client in clients:
            if why := self._access_policies.barring(service.vs, client):
                denied[client] = why
        return denied

    def _clients_of(self, service: Service, sessions: Iterable[Session]) -> list[tuple[Address, Server]]:
        """Return the client and the server of each connection of a service."""
        return [
            (ip_address(session.client), server) for session, server in self._sessions_of(service, sessions)
        ]

    def _denied_finding(self, service: Service, client: Address, why: str) -> Finding:
        what = f"an access list denies the client {client}"
        remedy = "if it is to be served, change the list"
        severity = Severity.CRITICAL if self._client else Severity.WARNING
        return failed(Step.FIREWALL, Problem("client_barred", what, str(service.key), why, remedy, severity))


def _is_conntrack_in_use(checks: NodeChecks, services: Iterable[Service]) -> bool:
    """Tell whether this node already uses conntrack. Only then may the tracer's rules use it."""
    if not checks.has_ipvs:  # the nftables dataplane
        return True
    has_entries = read_sysctl(TRACKED_CONNECTIONS) not in ("", "0")
    has_fullnat = any(service.local for service in services)  # only FULLNAT has local addresses
    return has_entries or has_fullnat


def _has_connected_client(evidence: Evidence) -> bool:
    """Tell whether a client has connected during this run. For a named client, only its traces count."""
    has_sampled_handshake = bool(evidence.new) and not evidence.is_client_named
    return has_sampled_handshake or any(result.is_complete for result in evidence.traced)


def _clients_only_wait(traces: Sequence[TraceResult]) -> bool:
    """Tell whether a watched client waits for an answer, and none has got one."""
    complete = [result for result in traces if result.is_complete]
    has_answer = any(result.has_answer and not result.is_waiting for result in complete)
    waiting = [result for result in traces if result.is_waiting]
    if any(result.is_one_way for result in complete):
        # The service has clients that send data and expect no answer. Until its server has closed, such a
        # client looks like one that waits. So ignore the connections that began too late to be seen ending.
        waiting = [result for result in waiting if not result.began_too_late]
    return not has_answer and bool(waiting)


def _may_lack_remote_clients(
    checks: NodeChecks, service: Service, served: Collection[Address], programs: Iterable[Listener]
) -> bool:
    """Tell whether the service may have no clients on other hosts. `served` are its known clients."""
    address = service.address
    # `managed` are the addresses that the daemon adds and removes itself.
    is_on_other_node = address and address in checks.managed and not checks.host.is_local(address)
    if served:
        return all(map(checks.host.is_local, served))
    # A local program that listens on the address may be all that clients want.
    return bool(is_on_other_node) or blockers.is_shared(service, programs)


def _by_address(sessions: list[Session]) -> SessionsByAddress:
    groups: SessionsByAddress = {None: sessions}
    for session in sessions:
        groups.setdefault(session.virtual, []).append(session)
    return groups

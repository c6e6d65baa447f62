"""Follow a connection through this node, step by step."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from ipaddress import ip_address
from itertools import islice
from typing import Any, Final

from keepalive_py.config.blocks.toa import Toa
from keepalive_py.config.language.diagnostics import Diagnostic
from keepalive_py.config.model import Config, Forwarding, VirtualServer
from keepalive_py.dataclasses import dataclass, field, replace
from keepalive_py.dataplane import agent_of, choose, in_use
from keepalive_py.dataplane.access.policy import Policies
from keepalive_py.dataplane.fullnat.patched_kernel import SENDS_TOA, toa_switched_off
from keepalive_py.dataplane.fullnat.sysctl import CONNTRACK, is_forwarding_off, read_sysctl
from keepalive_py.dataplane.fwmark import FwmarkDataplane
from keepalive_py.dataplane.interface import Dataplane, ServiceCounters
from keepalive_py.dataplane.ipvs import IpvsDataplane
from keepalive_py.diagnosis import blockers, mtu
from keepalive_py.diagnosis.config_checks import repaired_settings, virtual_server_at
from keepalive_py.diagnosis.coverage import Coverage
from keepalive_py.diagnosis.differences import Differences
from keepalive_py.diagnosis.evidence import Evidence, weigh
from keepalive_py.diagnosis.expired_syns import ExpiredSyns
from keepalive_py.diagnosis.half_open import (
    HALF_OPEN,
    MIN_STUCK,
    SAMPLE_SIZE,
    UNPROVEN,
    HalfOpenTracker,
    connection_of,
    read_sample,
    target_of,
)
from keepalive_py.diagnosis.handshakes import Handshakes
from keepalive_py.diagnosis.host import local_programs, rp_filter_drops
from keepalive_py.diagnosis.node_checks import NodeChecks
from keepalive_py.diagnosis.owners import questions, second_owners
from keepalive_py.diagnosis.path_checks import Path
from keepalive_py.diagnosis.prober import Prober
from keepalive_py.diagnosis.reach_checks import moved_connections, withdrawn_address
from keepalive_py.diagnosis.report import Finding, Outcome, Report, Step, failed, passed, untested
from keepalive_py.diagnosis.services import Server, Service, services_of
from keepalive_py.diagnosis.suspects import suspects
from keepalive_py.diagnosis.trace_checks import (
    Sighting,
    TraceChecks,
    advice_for_late_answers,
    closing_servers,
    may_answer_late,
    silent_servers,
)
from keepalive_py.diagnosis.watch import Connection, watch
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.namespaces import thread_net
from keepalive_py.kernel.nft_tracer import Tracer
from keepalive_py.net import DPVS, IPVS, KERNEL_DATAPLANES, NFTABLES, Address, Endpoint, Family
from keepalive_py.plan.fwmarks import NO_MARKS, FwmarkSettings, allocate
from keepalive_py.plan.table import ServiceKey, Table
from keepalive_py.problem import Problem, Severity
from keepalive_py.sessions.kernel import CONNECTIONS
from keepalive_py.sessions.model import Session
from keepalive_py.sessions.owners import Owners

MAX_PROBED: Final = 128  # real servers of one run
MAX_WATCHED: Final = 16  # services of one run
TRACKED_CONNECTIONS: Final = "net/netfilter/nf_conntrack_count"
SAMPLE_GAP: Final = 1.0  # s after which a handshake counts as stuck
LOOK_UP_INTERVAL: Final = 0.1  # s between samples that look for the server of a watched client
SAMPLE_INTERVAL: Final = 2.0  # s while it watches; less than a closed connection lasts
ONLY_HANDSHAKES: Final = (
    "handshakes complete, but no client was seen to get an answer; --timeout waits longer"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class DaemonView:
    """What a running daemon says. `toa_trouble` None: it does not insert client addresses.
    `handshakes` asks it for these; None: it does not tell."""

    dataplane: str
    problems: Sequence[Problem] = ()
    toa_trouble: str | None = None
    handshakes: Callable[[], Mapping[str, Any] | None] = lambda: None


@dataclass(slots=True)
class Examination:
    """`gaps`: why steps that matter could not be examined."""

    reports: list[Report] = field(default_factory=list)
    gaps: list[str] = field(default_factory=list)
    instances: list[Report] = field(default_factory=list)
    files_differ: bool = False  # from the running configuration, which was examined


class Doctor:
    """Examines in the network namespace of the calling thread. `timeout` is the time for an answer, in
    seconds; a run waits for it three times at most. `wait` is that for the first client, or `client`."""

    def __init__(
        self, config: Config, diagnostics: Sequence[Diagnostic], daemon: DaemonView | None, timeout: float,
        wait: float = 0, client: Address | None = None,
    ) -> None:  # fmt: skip
        self._config = config
        self._owners = Owners.of_config(config)
        self._daemon = daemon
        self._timeout, self._wait, self._client = timeout, wait, client
        self._dataplane = daemon.dataplane if daemon else DPVS if agent_of(config) else in_use()
        self._settings = [
            (virtual_server_at(config, at), each) for at, each in repaired_settings(diagnostics)
        ]
        self._lists = Policies(config)
        self._table: Table | None = None
        self._counters: dict[ServiceKey, ServiceCounters] = {}
        self._result = Examination()
        self._earlier: set[object] | None = None  # the connections from before this run; None: too many
        self._tracker, self._sampled_at = HalfOpenTracker(), 0.0
        self._expired_syns = ExpiredSyns()
        self._completed: dict[object, Session] = {}  # in any sample of this run, or known to the daemon
        self._new: dict[object, Session] = {}  # those of them that have begun during this run
        self._stuck: list[Session] = []
        self._unordered: set[object] = set()  # half-open ones whose start nobody has seen
        self._listed: dict[tuple[bytes, int], Session] = {}  # by client, for the servers of DR
        self._listed_at = 0.0
        self._unseen: dict[ServiceKey, Finding] = {}  # about the servers that no watched client has tried

    def examine(self, virtual_servers: Sequence[VirtualServer], only: Endpoint | None = None) -> Examination:
        """`only` selects among the addresses of groups; port 0 is any. Raises KeepaliveError, OSError."""
        has_tunnels = any(rs.forwarding is Forwarding.TUN for vs in virtual_servers for rs in vs.real_servers)
        try:
            asyncio.run(self._read_table(with_counters=has_tunnels))
        except (KeepaliveError, OSError) as error:
            self._result.gaps.append(f"cannot read the table: {error}")
        has_marks = self._dataplane == IPVS and FwmarkSettings.of(self._config.global_defs) is not None
        marks = allocate(self._config, NO_MARKS, self._table or {}) if has_marks else NO_MARKS
        examined = [
            (
                replace(service, servers=service.servers + service.sorry),
                Report(str(service.key), [*self._configuration(service), self._in_table(service)]),
            )
            for service in services_of(self._config, virtual_servers, marks)
            if only is None or service.is_at(only)
        ]
        for service, report in examined:
            report.findings.append(self._client_address(service))
            self._result.reports.append(report)
        if self._dataplane in KERNEL_DATAPLANES:
            with contextlib.closing(NodeChecks(self._config, self._dataplane)) as checks:
                self._examine_kernel(checks, examined)
        else:
            self._result.gaps.append(
                f"the packets of the dataplane {self._dataplane} do not pass this kernel"
            )
        return self._result

    # ------------------------------------------------------------ the node

    async def _read_table(self, *, with_counters: bool) -> None:
        """Read without the layer of FULLNAT, which sets what it needs, and without loading a module."""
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
            self._table = {} if self._dataplane == IPVS else None
            return
        try:
            self._table = await dataplane.read()
            self._counters = await dataplane.counters() if with_counters else {}
        finally:
            await dataplane.close()

    def _configuration(self, service: Service) -> list[Finding]:
        found = [failed(Step.CONFIGURATION, problem) for vs, problem in self._settings if vs is service.vs]
        methods = sorted({server.forwarding.value for server in service.servers})
        return found or [
            passed(Step.CONFIGURATION, f"{', '.join(methods)}, real servers: {len(service.servers)}")
        ]

    def _in_table(self, service: Service) -> Finding:
        if self._table is None:
            return untested(Step.TABLE, "it cannot be read")
        entry, where = self._table.get(service.table_key), str(service.key)
        serving = sum(bool(each.weight) for each in entry.destinations.values()) if entry else 0
        if serving:
            return passed(Step.TABLE, f"servers that get connections in {self._dataplane}: {serving}")
        for problem in self._daemon.problems if self._daemon else ():
            if problem.kind in ("step_refused", "access_list_missing") and problem.has_first_place(where):
                return failed(Step.TABLE, problem)
        if entry is not None:
            what, evidence = "no server gets connections", "all are down, drained or have weight 0"
            problem = Problem("no_server", what, where, evidence, "keepalive-ctl servers", Severity.CRITICAL)
            return failed(Step.TABLE, problem)
        evidence = f"{self._dataplane} does not have it" + ("" if self._daemon else ", and no daemon answers")
        remedy = "keepalive-ctl reload" if self._daemon else "systemctl start keepalive-py"
        what = "the service is not in the table"
        return failed(Step.TABLE, Problem("not_in_table", what, where, evidence, remedy, Severity.CRITICAL))

    def _examine_kernel(self, checks: NodeChecks, examined: Sequence[tuple[Service, Report]]) -> None:
        with contextlib.suppress(KeepaliveError, OSError):  # the next sample reports it
            if self._table and _fits_in_sample(self._dataplane):
                self._earlier = {
                    connection_of(each) for each in read_sample(self._dataplane, copies_too=True)
                }
        self._unordered = {
            connection_of(each) for each in self._observe(is_baseline=True) if each.state in HALF_OPEN
        }
        sightings = self._watch(checks, examined)
        off = frozenset(filter(is_forwarding_off, Family))
        conditions = blockers.Conditions(forwarding_off=off, routed=checks.routed, has_ipvs=checks.has_ipvs)
        paths: list[list[Path]] = []
        budget = MAX_PROBED
        for service, report in examined:
            report.findings += [*checks.examine(service), self._forwarding(checks, service, conditions)]
            known = self._daemon.problems if self._daemon else ()
            report.findings += withdrawn_address(self._config, checks.host, service, known)
            report.findings += moved_connections(self._config, service)
            if len(service.servers) > budget:
                note = f"one run probes {MAX_PROBED} real servers: name the service"
                report.findings.append(untested(Step.SERVER, note))
            paths.append(list(self._paths(checks, service, service.servers[:budget])))
            budget -= min(budget, len(service.servers))
        sample = self._probe(checks, examined, paths, sightings)
        programs, by_address = local_programs(), _by_address([*sample, *self._completed.values()])
        # Only conntrack lists the source that another NAT has given.
        is_tracked = checks.has_ipvs and read_sysctl(CONNTRACK) == "1"
        tracked = _by_address(self._sample(NFTABLES)) if is_tracked else by_address
        differences = Differences(checks, self._lists)
        # A completed connection may be the later one.
        working = set(map(target_of, self._completed.values()))
        half_open = [
            each
            for each in self._stuck
            if connection_of(each) not in self._unordered or target_of(each) not in working
        ]
        for service, report in examined:
            address, seen = service.address, sightings.get(service.key, [])
            clients = [self._client] if self._client else [each.client for each in seen]
            barred = {each: why for each in clients if (why := self._lists.barring(service.vs, each))}
            seen = [each for each in seen if each.client not in barred or each.is_complete]
            packed = address.packed if address else None
            sessions = list(self._sessions_of(service, by_address.get(packed, [])))
            served = {ip_address(each.client) for each, _ in sessions if each.state not in UNPROVEN}
            stuck = [
                (ip_address(each.client), server) for each, server in self._sessions_of(service, half_open)
            ]
            if not seen:
                with contextlib.suppress(KeepaliveError, OSError):  # the step of the firewall has it
                    translations = self._sessions_of(service, tracked.get(packed, []))
                    report.findings += suspects(checks, service, translations, has_served=bool(served))
            new = {
                (ip_address(each.client), to) for each, to in self._sessions_of(service, self._new.values())
            }
            if self._client:
                new = {(client, server) for client, server in new if client == self._client}
            if may_answer_late(service, self._config.global_defs.expected_problems):
                seen = [sighting._replace(is_waiting=False) for sighting in seen]
            _note_service(report, seen, has_handshakes=bool(new) and not self._client)
            is_elsewhere = address and address in checks.managed and not checks.host.is_local(address)
            is_idle = bool(is_elsewhere) or blockers.is_shared(service, programs)
            evidence = Evidence(
                sightings=seen, served=served, stuck=stuck if len(stuck) >= MIN_STUCK else (),
                is_named=self._client is not None, new=new,
                may_be_unused=all(map(checks.host.is_local, served)) if served else is_idle,
            )  # fmt: skip
            report.findings = weigh(service, report.findings, evidence)
            if unseen := self._unseen.get(service.key):
                report.findings.append(unseen)
                report.gap = unseen.note if unseen.outcome is Outcome.UNTESTED else ""
            if report.is_waiting:
                advice = advice_for_late_answers(service)
                report.findings.append(untested(Step.SERVER, f"{ONLY_HANDSHAKES}; {advice}"))
                report.findings.append(untested(Step.WAY_BACK, ONLY_HANDSHAKES))
            report.findings += [failed(Step.FIREWALL, each) for each in differences.of(service)]
            if barred and not report.is_seen:  # beside clients that are served, the list does its job
                report.findings.append(self._barred(service, *next(iter(barred.items()))))

    def _barred(self, service: Service, client: Address, why: str) -> Finding:
        what, remedy = f"an access list bars the client {client}", "if it is to be served, change the list"
        severity = Severity.CRITICAL if self._client else Severity.WARNING
        return failed(Step.FIREWALL, Problem("client_barred", what, str(service.key), why, remedy, severity))

    def _watch(
        self, checks: NodeChecks, examined: Sequence[tuple[Service, Report]]
    ) -> dict[ServiceKey, list[Sighting]]:
        services = list({service.key: service for service, _ in examined[:MAX_WATCHED]}.values())
        seen: dict[ServiceKey, list[tuple[Connection, Sighting]]] = {}
        note = f"none {f'from {self._client} ' if self._client else ''}has arrived in {self._wait:g} s"
        note += ": connect while the doctor waits (--wait, --client)"
        devices = [link.name for link in checks.host.links.values() if link.is_up and not link.is_loopback]
        is_tracked = not checks.has_ipvs or read_sysctl(TRACKED_CONNECTIONS) not in ("", "0")
        is_tracked |= any(service.local for service in services)
        try:
            if services and self._wait:
                drops, keys = rp_filter_drops(), [service.key for service in services]
                tracer = Tracer(keys, self._client, devices, with_conntrack=is_tracked)
                for each in self._follow(tracer, services):
                    seen.setdefault(each.service.key, []).append(
                        (each, TraceChecks(checks, each, drops).judge())
                    )
        except (KeepaliveError, OSError) as error:
            note = f"cannot watch packets: {error}; use tcpdump, and the counters of the firewall"
        for index, (service, report) in enumerate(examined):
            other = f"one run watches {MAX_WATCHED} services: name the service"
            report.findings.append(untested(Step.CLIENT, note if index < MAX_WATCHED else other))
            report.findings += closing_servers(seen.get(service.key, ()))
            if not may_answer_late(service, self._config.global_defs.expected_problems):
                report.findings += silent_servers(seen.get(service.key, ()), self._timeout)
        return {key: [sighting for _, sighting in judged] for key, judged in seen.items()}

    def _follow(self, tracer: Tracer, services: Sequence[Service]) -> list[Connection]:
        """Watch until clients have tried the servers, and note those that they have not."""
        table = self._table or {}
        expected = self._config.global_defs.expected_problems
        coverages = {
            service.key: Coverage(service, table[service.table_key], partial(self._listed_server, service))
            for service in services
            if service.table_key in table and not may_answer_late(service, expected)
        }

        def wants_more(seen: Sequence[Connection]) -> bool:
            return any(coverage.wants_more(seen) for coverage in coverages.values())

        seen = watch(tracer, services, self._wait, self._timeout, self._observe_if_due, wants_more)
        self._listed_at = 0.0  # the last sample may lack the last clients
        for key, coverage in coverages.items():
            if finding := coverage.finding(seen):
                self._unseen[key] = finding
        return seen

    def _listed_server(self, service: Service, client: Endpoint) -> Server | None:
        """Return the server that the kernel lists for a client, unless it has too many connections."""
        end = (client.address.packed, client.port)
        is_due = time.monotonic() >= self._listed_at + LOOK_UP_INTERVAL
        if end not in self._listed and self._earlier is not None and is_due:
            self._listed.update(
                ((session.client, session.client_port), session) for session in self._sample()
            )
            self._listed_at = time.monotonic()
        sessions = [self._listed[end]] if end in self._listed else []
        return next((server for _, server in self._sessions_of(service, sessions)), None)

    def _forwarding(self, checks: NodeChecks, service: Service, conditions: blockers.Conditions) -> Finding:
        if cut_off := blockers.unforwarded(service, conditions, checks.host.is_local):
            is_certain = blockers.is_cut_off(service, conditions, cut_off)
            return failed(Step.FORWARDING, blockers.forwarding_problem(service, is_certain=is_certain))
        is_installed = checks.has_ipvs and service.table_key in (self._table or {})
        if (
            is_installed
            and service.local
            and Forwarding.FNAT in conditions.routed
            and read_sysctl(CONNTRACK) == "0"
        ):
            what, setting = "FULLNAT cannot set the source address", "net.ipv4.vs.conntrack"
            problem = Problem(
                "conntrack_off", what, str(service.key), f"{setting}=0", f"sysctl -w {setting}=1"
            )
            return failed(Step.FORWARDING, replace(problem, severity=Severity.CRITICAL))
        return passed(
            Step.FORWARDING, "not needed" if service.key.family in conditions.forwarding_off else "on"
        )

    def _client_address(self, service: Service) -> Finding:
        if all(server.forwarding is not Forwarding.FNAT for server in service.servers):
            return untested(Step.CLIENT_ADDRESS, "only a client's packet shows whether its source is kept")
        if self._dataplane == DPVS:
            return untested(Step.CLIENT_ADDRESS, "DPVS sends it")
        kernel_sends = read_sysctl(SENDS_TOA)  # "" without the FULLNAT patches
        if kernel_sends == "1":
            return untested(Step.CLIENT_ADDRESS, "the kernel sends it, as option 254 or 200")
        if not any(isinstance(each, Toa) and each.insert for each in self._config.extensions.get("toa", ())):
            return passed(
                Step.CLIENT_ADDRESS, "the servers see the local addresses; there is no `toa { insert }`"
            )
        if kernel_sends == "0":
            return failed(Step.CLIENT_ADDRESS, toa_switched_off(str(service.key)))
        if self._daemon is None:
            return untested(Step.CLIENT_ADDRESS, "only the daemon knows whether it is inserted")
        if self._daemon.toa_trouble == "":
            note = "it is sent as TCP option; `doctor --real-server -f FILE` shows whether a server reads it"
            return untested(Step.CLIENT_ADDRESS, note)
        what, evidence = "the servers do not get the client's address", self._daemon.toa_trouble or ""
        remedy = "correct the block `toa { insert }`; the log has details"
        return failed(
            Step.CLIENT_ADDRESS, Problem("toa_not_inserted", what, str(service.key), evidence, remedy)
        )

    # ------------------------------------------------------------ the servers

    def _paths(self, checks: NodeChecks, service: Service, servers: Sequence[Server]) -> Iterator[Path]:
        """The failure of a server is only a warning if others get its connections."""
        entry = (self._table or {}).get(service.table_key)
        serving = {end.address for end, each in entry.destinations.items() if each.weight} if entry else set()
        for server in servers:
            route = checks.host.route(server.endpoint.address)
            if route is not None:
                is_spared = serving and server.endpoint.address not in serving
                yield Path(
                    checks, service, server, route, Severity.WARNING if is_spared else Severity.CRITICAL
                )

    def _probe(
        self,
        checks: NodeChecks,
        examined: Sequence[tuple[Service, Report]],
        of_services: Sequence[list[Path]],
        sightings: Mapping[ServiceKey, Sequence[Sighting]],
    ) -> list[Session]:
        """Add the findings of the probes, and return the connections."""
        paths = [path for of_service in of_services for path in of_service]
        first = self._observe()
        try:
            prober = Prober()
        except OSError as error:
            self._result.gaps.append(f"cannot send probes: {error.strerror}; run this as root")
            for _, report in examined:
                report.findings.append(untested(Step.SERVER, "no probe could be sent"))
            self._ask_daemon()
            return first
        with contextlib.closing(prober):
            began = time.monotonic()
            probed = (of_service[0].service for of_service in of_services if of_service)
            asked = [each for service in probed for each in questions(checks.host, service)]
            prober.run((path.direct for path in paths), self._timeout, asked)
            neighbours = checks.host.neighbours()
            for path in paths:
                path.plan(prober, neighbours)
            prober.run((probe for path in paths for probe in path.probes), self._timeout)
            has_tunnels = any(path.method is Forwarding.TUN for path in paths)
            if any(has_tunnels or session.state in HALF_OPEN for session in first):
                prober.listen(began + SAMPLE_GAP - time.monotonic())
        last = self._observe()
        self._stuck = self._tracker.stuck
        self._ask_daemon()
        for (service, report), of_service in zip(examined, of_services, strict=True):
            if of_service:
                report.findings += second_owners(checks.host, service, prober, neighbours, checks.managed)
            for path in of_service:
                report.findings += path.findings(prober)
            if of_service and not report.has_failed:  # which would explain any connection that is stuck
                report.findings += self._connections(prober, of_service, last, sightings.get(service.key, ()))
        return last

    # ------------------------------------------------------------ the connections

    def _observe(self, *, is_baseline: bool = False) -> list[Session]:
        """Return a sample, and keep what it proves."""
        sample, self._sampled_at = self._sample(), time.monotonic()
        self._tracker.update(self._expired_syns.add_to(sample, self._sampled_at), is_baseline=is_baseline)
        found = [each for each in sample if each.state not in UNPROVEN]
        if self._earlier is not None:  # an older connection says nothing about the rules and routes of now
            self._new.update(
                (connection_of(each), each) for each in found if connection_of(each) not in self._earlier
            )
        self._completed.update((connection_of(each), each) for each in found)
        return sample

    def _observe_if_due(self) -> None:
        if self._earlier is not None and time.monotonic() >= self._sampled_at + SAMPLE_INTERVAL:
            self._observe()

    def _ask_daemon(self) -> None:
        """Only the daemon knows who was served before this run, and in which order connections came."""
        if reply := self._daemon and self._daemon.handshakes():
            known = Handshakes.from_json(reply)
            overtaken = {connection_of(each) for each in known.overtaken}
            self._completed.update((connection_of(each), each) for each in known.completed)
            self._stuck = [each for each in self._stuck if connection_of(each) not in overtaken]
            self._unordered -= {connection_of(each) for each in known.stuck}
            self._stuck += self._expired_before_this_run(known.stuck)

    def _expired_before_this_run(self, stuck: Iterable[Session]) -> list[Session]:
        """Return the unanswered SYNs that only the daemon remembers, unless their servers work by now."""
        seen = {*map(connection_of, self._stuck), *self._completed}
        working = set(map(target_of, self._new.values()))
        unseen = [session for session in stuck if connection_of(session) not in seen]
        return [
            session for session in unseen if session.state == "SYN_SENT" and target_of(session) not in working
        ]

    def _sessions_of(self, service: Service, sessions: Iterable[Session]) -> Iterator[tuple[Session, Server]]:
        """Yield the connections of a service, each with its server."""
        servers = {each.endpoint: each for each in reversed(service.servers)}
        virtual = service.address and service.address.packed
        for session in sessions:
            if virtual in (None, session.virtual):
                for key, endpoint in self._owners.members(session):
                    if key == service.key and endpoint in servers:
                        yield session, servers[endpoint]

    def _sample(self, dataplane: str = "") -> list[Session]:
        try:
            return read_sample(dataplane or self._dataplane) if self._table else []
        except (KeepaliveError, OSError) as error:
            self._result.gaps.append(f"cannot read the connections: {error}")
            return []

    def _connections(
        self, prober: Prober, paths: Sequence[Path], sample: Sequence[Session], seen: Sequence[Sighting]
    ) -> Iterator[Finding]:
        has_answers = any(each.kind == "answers_lost" for each in seen)
        silent = {each.server for each in seen if each.kind == "no_answer"}
        is_stray = len(list(self._sessions_of(paths[0].service, self._stuck))) < MIN_STUCK
        for path in paths:
            own = replace(path.service, servers=(path.server,))
            has_served = any(self._sessions_of(own, self._completed.values()))
            has_new = any(self._sessions_of(own, self._new.values()))
            stuck = (
                [] if is_stray and has_served else [each for each, _ in self._sessions_of(own, self._stuck)]
            )
            is_answering = has_answers and path.server not in silent
            finding = path.way_back(
                prober, stuck, has_served=has_served, has_new=has_new, is_answering=is_answering
            )
            if finding is not None:
                yield finding
            if path.method is Forwarding.TUN and not path.route.is_local:
                counters = self._counters.get(path.service.table_key)
                states = [each.state for each, _ in self._sessions_of(own, sample)]
                is_stalled = 2 * states.count("ESTABLISHED") > len(states)
                yield mtu.tunnel_finding(path, prober, counters.service if counters else None, is_stalled)


def _note_service(report: Report, seen: Sequence[Sighting], *, has_handshakes: bool) -> None:
    """Note whether a client was served. Handshakes count only if no watched client waits for an answer."""
    complete = [each for each in seen if each.is_complete]
    has_answer = any(each.has_answer and not each.is_waiting for each in complete)
    waiting = [each for each in seen if each.is_waiting]
    if any(each.is_one_way for each in complete):
        # Until its server has closed, a one-way client cannot be told from one that waits for an answer.
        waiting = [each for each in waiting if not each.is_latecomer]
    report.is_waiting = not has_answer and bool(waiting)
    report.is_seen = (has_handshakes or bool(complete)) and not report.is_waiting


def _fits_in_sample(dataplane: str) -> bool:
    if dataplane != IPVS:
        return int(read_sysctl(TRACKED_CONNECTIONS) or 0) < SAMPLE_SIZE
    with (thread_net() / CONNECTIONS).open() as lines:
        return next(islice(lines, SAMPLE_SIZE, None), None) is None


def _by_address(sessions: list[Session]) -> dict[bytes | None, list[Session]]:
    """Return the sessions of each virtual address; None has all."""
    groups: dict[bytes | None, list[Session]] = {None: sessions}
    for session in sessions:
        groups.setdefault(session.virtual, []).append(session)
    return groups

"""`keepalive-ctl doctor` for VRRP instances.

It gathers the daemon's status, the host's addresses, captured packets (`overheard`) and the answers to ARP.
`instance_election` and `instance_clients` turn these into findings.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.language.diagnostics import Diagnostic
from keepalive_py.config.model import Config
from keepalive_py.diagnosis.instance_clients import InstanceClients
from keepalive_py.diagnosis.instance_election import Election, addresses_of
from keepalive_py.diagnosis.overheard import Overheard
from keepalive_py.diagnosis.prober import Prober, WhoHas
from keepalive_py.diagnosis.report import Finding, Report, Step, failed, passed, untested
from keepalive_py.kernel.host_network import Host
from keepalive_py.net import Address, Endpoint
from keepalive_py.problem import Problem

__all__ = ["InstanceDoctor"]

Rows = Mapping[str, Mapping[str, Any]]  # of /v1/vrrp, by name

MAX_ASKED: Final = 4  # virtual addresses of one instance
ADVERT_MARGIN: Final = 0.3  # s beyond two intervals
ANSWER_TIME: Final = 0.3  # s for the answer to the last SYN, and for a second round of ARP
# The step at which each kind of the daemon's problems is shown. All other kinds concern the adverts.
STEPS: Final = {
    "vrrp_fault": Step.TRACKERS, "vrrp_tracker_failed": Step.TRACKERS, "vrrp_unfit": Step.TRACKERS,
    "vrrp_no_master": Step.TRACKERS, "vrrp_notify_failed": Step.ADDRESS,
}  # fmt: skip


class InstanceDoctor:
    """Examines the VRRP instances of this node, and makes a report for each.

    It captures packets from its creation on, so the time that the caller spends on other examinations before
    `examine` counts as listening time. `read_rows` returns the daemon's status of the instances, or None if
    no daemon runs. All methods but `close` must run in the network namespace of VRRP.
    """

    def __init__(
        self, config: Config, instances: Sequence[VrrpInstance], read_rows: Callable[[], Rows | None]
    ) -> None:
        """Raises OSError."""
        self.gaps: list[str] = []
        self.balancing: set[Endpoint] = set()  # DR servers that have sent a connection back
        self._config = config
        self._instances = instances
        self._read_rows = read_rows
        self._before = read_rows()
        self._wire = Overheard({address for instance in instances for address in addresses_of(instance)})

    def close(self) -> None:
        self._wire.close()

    def examine(
        self,
        diagnostics: Sequence[Diagnostic],
        known: Callable[[], Sequence[Problem]],
        wait: float,
        client: Address | None,
    ) -> list[Report]:
        """Take at most `wait` seconds for adverts and a client. `known` returns the problems of the daemon.
        Raises KeepaliveError, OSError."""
        with contextlib.closing(Host()) as host:
            clients = InstanceClients(self._config, host, self._wire, client)
            is_whole = self._listen(clients, wait)
            rows_before = self._before or {}
            rows_after = self._read_rows() or {}
            problems = known()
            claims = self._ask_neighbours(host)
            reports = []
            for instance in self._instances:
                report = Report(f"vrrp_instance {instance.name}")
                before = rows_before.get(instance.name, {})
                row = rows_after.get(instance.name, {})
                own = [problem for problem in problems if problem.where == report.service]
                of_adverts = [problem for problem in own if problem.kind not in STEPS]
                election = Election(self._config, instance, host, self._wire, claims, before, row, is_whole)
                report.findings += election.findings(diagnostics, of_adverts)
                report.rival_may_be_backup = election.rival_may_be_backup()
                for problem in own:
                    if problem.kind in STEPS:
                        report.findings.append(failed(STEPS[problem.kind], problem))
                report.findings.append(self._state(instance, row, is_steady=election.is_steady))
                report.findings += clients.findings(instance, election)
                reports.append(report)
            self.gaps += clients.gaps
            self.balancing = {
                Endpoint(server, handshake.server.port) for handshake, server in clients.returned()
            }
        return reports

    def _state(self, instance: VrrpInstance, row: Mapping[str, Any], *, is_steady: bool) -> Finding:
        if not row:
            self.gaps.append(
                f"no daemon runs vrrp_instance {instance.name}, so its state and trackers are unknown"
            )
            return untested(Step.TRACKERS, "only the daemon knows them")
        if not is_steady or row["state"] == "INIT" or (row["state"] == "BACKUP" and not row.get("master")):
            self.gaps.append(f"vrrp_instance {instance.name} is in an election: run the doctor again")
        if row["state"] == "INIT":
            return untested(Step.TRACKERS, "the instance waits for their first results")
        return passed(
            Step.TRACKERS, f"none has failed; {row['state']} with priority {row.get('effective_priority')}"
        )

    def _listen(self, clients: InstanceClients, wait: float) -> bool:
        """Capture adverts and, if a local program should have clients, a first client and its answer.

        Return whether the capture has lasted long enough for two adverts of each master.
        """
        wire = self._wire
        needed = 2 * max(instance.advert_interval for instance in self._instances) + ADVERT_MARGIN
        wire.listen(wire.began + min(needed, wait))
        if any(map(clients.awaited, self._instances)):
            wire.listen(wire.began + wait, clients.have_arrived)
            clients.close_list()
            wire.listen(time.monotonic() + ANSWER_TIME)
        return time.monotonic() - wire.began >= needed

    def _ask_neighbours(self, host: Host) -> dict[Address, set[bytes]]:
        """Return the hardware addresses of the other hosts that answer ARP for each virtual address and peer.
        An address that cannot be asked for is left out."""
        questions = list(self._questions(host))
        with contextlib.closing(Prober()) as prober:
            prober.run((), 0, questions)
            silent = [
                question
                for question in questions
                if not prober.claims.get(question.address) and not host.is_local(question.address)
            ]
            # Ask once more, and wait longer, before an address counts as unanswered.
            if silent:
                prober.run((), 0, silent)
                prober.listen(ANSWER_TIME)
        own = {link.mac for link in host.links.values()}
        return {address: {claim.mac for claim in claims} - own for address, claims in prober.claims.items()}

    def _questions(self, host: Host) -> Iterator[WhoHas]:
        for instance in self._instances:
            peers = (peer.address for peer in instance.unicast_peers)
            for address in (*addresses_of(instance)[:MAX_ASKED], *peers):
                if address.is_link_local:
                    continue
                if subnet := host.subnet_of(address, without_itself=True):
                    link, own = subnet
                    yield WhoHas(address, own.ip, link.name)

"""`keepalive-ctl doctor` for VRRP instances.

It gathers the daemon's status, the host's addresses, captured packets and the answers to ARP. From these,
`Election` derives the findings about adverts and masters, and `InstanceClients` those about the clients of
the virtual addresses. A `Finding` says that one `Step` of a `Report` has passed, has failed or is untested.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.language.diagnostics import Diagnostic
from keepalive_py.config.model import Config
from keepalive_py.diagnosis.instance_clients import InstanceClients
from keepalive_py.diagnosis.instance_election import Election, addresses_of
from keepalive_py.diagnosis.overheard import PacketCapture
from keepalive_py.diagnosis.prober import Prober, WhoHas
from keepalive_py.diagnosis.report import Finding, Report, Step, failed, passed, untested
from keepalive_py.kernel.host_network import Host
from keepalive_py.net import Address, Endpoint
from keepalive_py.problem import Problem

__all__ = ["InstanceDoctor", "VrrpResult"]

Statuses = Mapping[str, Mapping[str, Any]]  # of /v1/vrrp, by name

MAX_ASKED: Final = 4  # how many virtual addresses of one instance are asked for by ARP
ADVERT_MARGIN: Final = 0.3  # s beyond two intervals
ANSWER_TIME: Final = 0.3  # s for the answer to the last SYN, and for a second round of ARP
# The step at which each kind of the daemon's problems is shown. All other kinds concern the adverts.
STEPS: Final = {
    "vrrp_fault": Step.TRACKERS, "vrrp_tracker_failed": Step.TRACKERS, "vrrp_unfit": Step.TRACKERS,
    "vrrp_link_silent": Step.ADVERTS,
    "vrrp_no_master": Step.TRACKERS, "vrrp_notify_failed": Step.ADDRESS,
}  # fmt: skip


class VrrpResult(NamedTuple):
    reports: Sequence[Report] = ()  # one for each instance
    gaps: Sequence[str] = ()  # why steps that matter could not be examined
    # The DR servers that act as balancers themselves: they have sent a forwarded SYN back to this node.
    looping_servers: Collection[Endpoint] = ()


class InstanceDoctor:
    """Examines the VRRP instances of this node, and makes a report for each.

    It captures packets from its creation on, so the time that the caller spends on other examinations before
    `examine` counts as listening time. `read_statuses` returns the daemon's status of the instances, or None
    if no daemon runs. All methods but `close` must run in the network namespace of VRRP.
    """

    def __init__(
        self, config: Config, instances: Sequence[VrrpInstance], read_statuses: Callable[[], Statuses | None]
    ) -> None:
        """Raises OSError."""
        self._gaps: list[str] = []
        self._config = config
        self._instances = instances
        self._read_statuses = read_statuses
        self._initial_statuses = read_statuses()
        self._capture = PacketCapture(
            {address for instance in instances for address in addresses_of(instance)}
        )

    def close(self) -> None:
        self._capture.close()

    def examine(
        self,
        diagnostics: Sequence[Diagnostic],
        read_problems: Callable[[], Sequence[Problem]],
        wait: float,
        client: Address | None,
    ) -> VrrpResult:
        """Finish listening, and examine each instance. Raises KeepaliveError, OSError.

        `wait` limits the seconds of listening for adverts and for a client. `read_problems` returns the
        problems of the daemon. The daemon's status is read before and after listening, to notice a change.
        """
        with contextlib.closing(Host()) as host:
            clients = InstanceClients(self._config, host, self._capture, client)
            listened_long_enough = self._listen(clients, wait)
            statuses_before = self._initial_statuses or {}
            statuses_after = self._read_statuses() or {}
            problems = read_problems()
            macs = self._ask_neighbours(host)
            reports = []
            for instance in self._instances:
                where = f"vrrp_instance {instance.name}"
                report = Report(where)
                before = statuses_before.get(instance.name, {})
                status = statuses_after.get(instance.name, {})
                instance_problems = [problem for problem in problems if problem.where == where]
                advert_problems = [problem for problem in instance_problems if problem.kind not in STEPS]
                election = Election(
                    self._config, instance, host, self._capture, macs, before, status, listened_long_enough
                )
                report.findings += election.findings(diagnostics, advert_problems)
                report.rival_may_be_backup = election.rival_may_be_backup()
                for problem in instance_problems:
                    if problem.kind in STEPS:
                        report.findings.append(failed(STEPS[problem.kind], problem))
                report.findings.append(self._trackers_finding(instance, status, is_steady=election.is_steady))
                report.findings += clients.findings(instance, election)
                reports.append(report)
            self._gaps += clients.gaps
            looping_servers = {
                Endpoint(server, handshake.server.port) for handshake, server in clients.looped_handshakes()
            }
        return VrrpResult(reports, self._gaps, looping_servers)

    def _trackers_finding(
        self, instance: VrrpInstance, status: Mapping[str, Any], *, is_steady: bool
    ) -> Finding:
        """Return the default finding about the trackers. Their failures come from the daemon's problems.

        `is_steady` says that the instance has not changed its state during the capture.
        """
        if not status:
            self._gaps.append(
                f"no daemon runs vrrp_instance {instance.name}, so its state and trackers are unknown"
            )
            return untested(Step.TRACKERS, "only the daemon knows the results of the trackers")
        is_in_election = (
            not is_steady
            or status["state"] == "INIT"
            or (status["state"] == "BACKUP" and not status.get("master"))
        )
        if is_in_election:
            self._gaps.append(f"vrrp_instance {instance.name} is in an election: run the doctor again")
        if status["state"] == "INIT":
            return untested(Step.TRACKERS, "the instance waits for the first results of its trackers")
        return passed(
            Step.TRACKERS,
            f"no tracker has failed; {status['state']} with priority {status.get('effective_priority')}",
        )

    def _listen(self, clients: InstanceClients, wait: float) -> bool:
        """Capture adverts and, if a local program should have clients, a first client and its answer.

        Return whether the capture has lasted long enough for two adverts of each master.
        """
        capture = self._capture
        needed = 2 * max(instance.advert_interval for instance in self._instances) + ADVERT_MARGIN
        capture.listen(capture.began + min(needed, wait))
        if any(map(clients.application_addresses, self._instances)):
            capture.listen(capture.began + wait, clients.have_arrived)
            clients.freeze_handshakes()  # later ones do not count, because their answers may be missed
            capture.listen(time.monotonic() + ANSWER_TIME)
        return time.monotonic() - capture.began >= needed

    def _ask_neighbours(self, host: Host) -> dict[Address, set[bytes]]:
        """Return the hardware addresses of the other hosts that answer ARP for each virtual address and peer.
        An address that cannot be asked for is left out."""
        questions = list(self._questions(host))
        with contextlib.closing(Prober()) as prober:
            # `timeout` is only for probes. `run` waits briefly for ARP answers, and puts them into `claims`.
            prober.run(probes=(), timeout=0, questions=questions)
            silent = [
                question
                for question in questions
                if not prober.claims.get(question.address) and not host.is_local(question.address)
            ]
            # Ask once more, and wait longer, before an address counts as unanswered.
            if silent:
                prober.run(probes=(), timeout=0, questions=silent)
                prober.listen(ANSWER_TIME)
        own_macs = {link.mac for link in host.links.values()}
        return {
            address: {claim.mac for claim in claims} - own_macs for address, claims in prober.claims.items()
        }

    def _questions(self, host: Host) -> Iterator[WhoHas]:
        for instance in self._instances:
            peers = (peer.address for peer in instance.unicast_peers)
            for address in (*addresses_of(instance)[:MAX_ASKED], *peers):
                if address.is_link_local:
                    continue
                # Ask from another address of ours. A host ignores a question that comes from its own address.
                if subnet := host.subnet_of(address, without_itself=True):
                    link, own = subnet
                    yield WhoHas(address, own.ip, link.name)

"""The doctor's findings about the clients of a VRRP address.

It checks that a program on the master accepts them, and that two nodes which are each other's DR servers do
not balance connections in a loop. `instances` calls it with the packets that `overheard` has captured.

A `Handshake` is the endpoints of a client and a server. `PacketCapture.syn_senders` has each one whose SYN
has arrived, with the neighbours that delivered it. The capture's sets `accepted`, `refused` and `forwarded`
say what this node then did. An `Election` knows an instance's state and the adverts of its peers; its `where`
is the text "vrrp_instance NAME".
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.model import Config, Forwarding, VirtualServer
from keepalive_py.config.vrrp_trackers import WEIGHT_ADVICE, effective_trackers
from keepalive_py.dataplane.fullnat.sysctl import is_forwarding_off
from keepalive_py.diagnosis.config_checks import dropped_by_vrrp
from keepalive_py.diagnosis.host import local_programs
from keepalive_py.diagnosis.instance_election import Election, addresses_of
from keepalive_py.diagnosis.overheard import Handshake, PacketCapture
from keepalive_py.diagnosis.report import Finding, Step, failed, passed, untested
from keepalive_py.kernel.host_network import Host
from keepalive_py.net import Address
from keepalive_py.problem import Problem, Severity

__all__ = ["InstanceClients"]

MAX_PORTS: Final = 8  # in a note
HASHING_SCHEDULERS: Final = ("sh", "mh", "dh")  # with these schedulers both nodes choose the same server
TRACK_REMEDY: Final = "start the application, and track it with a vrrp_script"
GATEWAY_REMEDY: Final = "if it is a gateway, add `expected_problem vrrp_no_listener`"
LOOP_REMEDY: Final = (
    "use `lvs_sched mh` with the same servers on both nodes, so that they choose alike; or balance only as"
    " master: add the virtual server in notify_master and remove it in notify_backup; or balance a firewall"
    " mark that the other node's packets do not get"
)


class InstanceClients:
    """Finds out from overheard handshakes whether clients of a VRRP address get through.

    If a `client` is given, only its connections count.

    The caller captures packets until `have_arrived`, calls `freeze_handshakes`, captures a little longer for
    the answers, and then asks for the `findings`.
    """

    def __init__(self, config: Config, host: Host, capture: PacketCapture, client: Address | None) -> None:
        self.gaps: list[str] = []  # what could not be seen
        self._config = config
        self._host = host
        self._capture = capture
        self._client = client
        self._programs = local_programs()  # listening sockets; a wildcard socket `takes` every address
        self._handshakes: list[Handshake] = []

    def application_addresses(self, instance: VrrpInstance) -> list[Address]:
        """Return the instance's addresses on this node at which a local program should accept clients.

        There are none if the configuration has virtual servers. An address without a program is then usually
        a gateway, and the examination of the virtual servers watches the clients.
        """
        if self._config.virtual_servers:
            return []
        return [address for address in addresses_of(instance) if address in self._host.own_addresses]

    def have_arrived(self) -> bool:
        return any(map(self._is_of_watched_client, self._capture.syn_senders))

    def freeze_handshakes(self) -> None:
        """Fix the list of handshakes to evaluate. Later ones are left out, as their answers may be missed."""
        self._handshakes = list(filter(self._is_of_watched_client, self._capture.syn_senders))

    def _is_of_watched_client(self, handshake: Handshake) -> bool:
        return self._client in (None, handshake.client.address)

    def findings(self, instance: VrrpInstance, election: Election) -> Iterator[Finding]:
        yield from self._loop_findings(instance, election)
        addresses = self.application_addresses(instance)
        if election.is_master and addresses:
            yield from self._application_findings(instance, election.where, addresses)

    def _loop_findings(self, instance: VrrpInstance, election: Election) -> Iterator[Finding]:
        for vs in self._config.virtual_servers:
            served = vs.addresses(self._config.members_of(vs))
            addresses = set(addresses_of(instance)).intersection(served)
            evidence = self._evidence_of_loop(vs, addresses, election) if addresses else ""
            if evidence:
                name = vs.endpoint or f"the group {vs.group}"
                what = f"both nodes balance {name} to each other, so some connections go round in a loop"
                problem = Problem(
                    "vrrp_balancing_loop", what, election.where, evidence, LOOP_REMEDY, Severity.CRITICAL
                )
                yield failed(Step.SERVER, problem)

    def _application_findings(
        self, instance: VrrpInstance, where: str, addresses: list[Address]
    ) -> Iterator[Finding]:
        handshakes = [handshake for handshake in self._handshakes if handshake.server.address in addresses]
        accepted = [handshake for handshake in handshakes if handshake in self._capture.accepted]
        listener = self._listener_finding(instance, where, addresses, is_served=bool(accepted))
        yield listener
        if accepted:
            yield passed(Step.CLIENT, f"{accepted[0].client.address} was accepted at {accepted[0].server}")
        elif not handshakes:
            yield untested(
                Step.CLIENT, "no client has begun a TCP connection: connect while the doctor waits"
            )
            if self._client:
                self.gaps.append(f"{self._client} was not seen to get through")
        elif listener.problem is None:  # otherwise that problem explains the failures
            # `is_seen`: a client's own packets show the failure.
            yield failed(Step.CLIENT, self._explain_failures(instance, where, handshakes), is_seen=True)

    def _listener_finding(
        self, instance: VrrpInstance, where: str, addresses: list[Address], *, is_served: bool
    ) -> Finding:
        programs = [program for program in self._programs if any(map(program.takes, addresses))]
        ports = sorted({(program.endpoint.port, program.protocol.name) for program in programs})
        if ports:
            return passed(Step.LISTENER, ", ".join(f"{name} {port}" for port, name in ports[:MAX_PORTS]))
        if is_served:
            return passed(Step.LISTENER, "the node passes the connections on")
        remedy = f"{self._application_remedy(instance)}; {GATEWAY_REMEDY}"
        problem = Problem(
            "vrrp_no_listener", f"nothing listens on {addresses[0]}", where, "", remedy, Severity.CRITICAL
        )
        # `unless_expected` changes the problem only if an `expected_problem` line matches it.
        is_expected = problem.unless_expected(self._config.global_defs.expected_problems) != problem
        is_refused = sum(handshake.server.address in addresses for handshake in self._capture.refused) > 1
        # Without a listener, the node may still be a gateway that forwards the packets. That is ruled out if
        # forwarding is off or several clients were refused. An expected problem is returned too, and the
        # report lowers it to a note.
        if is_expected or is_refused or is_forwarding_off(instance.family):
            return failed(Step.LISTENER, problem)
        self.gaps.append(f"nothing listens on {addresses[0]}; {GATEWAY_REMEDY}")
        return untested(Step.LISTENER, "no program listens, but the node forwards")

    def _explain_failures(self, instance: VrrpInstance, where: str, handshakes: list[Handshake]) -> Problem:
        """Explain the failed connections at the port that has the most.

        A single failure may be a scanner's, so it is only a warning unless the operator has named the client.
        """
        server, count = Counter(handshake.server for handshake in handshakes).most_common(1)[0]
        failures = [handshake for handshake in handshakes if handshake.server == server]
        severity = Severity.CRITICAL if self._client or count > 1 else Severity.WARNING
        evidence = f"connections that failed: {count}, the first from {failures[0].client.address}"
        is_bound = any(
            program.takes(server.address) and program.endpoint.port == server.port
            for program in self._programs
        )
        _, dropping_keyword = dropped_by_vrrp(self._config).get(server.address, ("", ""))
        if dropping_keyword:
            kind = "vrrp_no_accept"
            what = f"`{dropping_keyword}` drops the packets to {server}"
            remedy = f"remove `{dropping_keyword}`, and reload"
        elif not is_bound and not self._capture.refused.isdisjoint(failures):
            kind = "vrrp_no_listener"
            what = f"nothing listens on {server}, so clients are refused"
            remedy = self._application_remedy(instance)
        else:
            kind = "no_answer"
            what = f"connections to {server} arrive, and are not accepted"
            remedy = "let the firewall pass the port, and see whether the application hangs or is absent"
        return Problem(kind, what, where, evidence, remedy, severity)

    def _application_remedy(self, instance: VrrpInstance) -> str:
        trackers = effective_trackers(instance, self._config)
        if any(tracker.weight and tracker.kind in ("script", "process") for tracker in trackers):
            return f"start the application; {WEIGHT_ADVICE}"
        return TRACK_REMEDY

    def _evidence_of_loop(self, vs: VirtualServer, addresses: set[Address], election: Election) -> str:
        """Return what shows that this node and another one are DR servers of each other, or ""."""
        servers = [
            rs.endpoint.address for rs in vs.real_servers if rs.forwarding is Forwarding.DR and rs.weight
        ]
        if not any(map(self._host.is_local, servers)):
            return ""
        choose_alike = vs.scheduler in HASHING_SCHEDULERS
        # A backup gets no clients to watch, so the loop is inferred from its set-up.
        if not election.is_master:
            masters = [advert.source for advert in election.peer_adverts if advert.source in servers]
            if masters and not choose_alike and any(map(self._host.is_local, addresses)):
                return f"this backup has the address, and the service with the master {masters[0]}"
            return ""
        for handshake, server in self.looped_handshakes():
            if choose_alike and self._host.is_local(handshake.client.address):
                # This is the doctor's own probe. It went to that server whatever the hash says, so its return
                # does not show that the two nodes choose differently.
                continue
            is_of_service = handshake.server.address in addresses and vs.endpoint in (None, handshake.server)
            if is_of_service and server in servers:
                return f"the server {server} has sent a connection of {handshake.client.address} back"
        return ""

    def looped_handshakes(self) -> Iterator[tuple[Handshake, Address]]:
        """Yield each handshake whose SYN this node has forwarded and got back, with the host that returned
        it.

        That host is known by its MAC address, so the handshake is yielded once for each IP address of the
        host.
        """
        if not self._capture.forwarded:
            return
        for (_, address), mac in self._host.neighbours().items():
            for handshake in self._capture.forwarded:
                for sender in self._capture.syn_senders[handshake]:
                    if sender.mac == mac and address != handshake.client.address:
                        yield handshake, address

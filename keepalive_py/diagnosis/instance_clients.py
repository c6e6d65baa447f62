"""What the clients of a VRRP address get: from a program on the master, or from two balancing nodes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.model import Config, Forwarding, VirtualServer
from keepalive_py.dataplane.fullnat.sysctl import is_forwarding_off
from keepalive_py.diagnosis.config_checks import dropped_by_vrrp
from keepalive_py.diagnosis.host import local_programs
from keepalive_py.diagnosis.instance_election import Election, addresses_of
from keepalive_py.diagnosis.overheard import Handshake, Overheard
from keepalive_py.diagnosis.report import Finding, Step, failed, passed, untested
from keepalive_py.kernel.host_network import Host
from keepalive_py.net import Address
from keepalive_py.problem import Problem, Severity

__all__ = ["InstanceClients"]

MAX_PORTS: Final = 8  # in a note
BY_CLIENT: Final = ("sh", "mh", "dh")  # with these schedulers both nodes choose the same server
TRACK_REMEDY: Final = "start the application, and track it with a vrrp_script"
GATEWAY_REMEDY: Final = "if it is a gateway, add `expected_problem vrrp_no_listener`"
LOOP_REMEDY: Final = (
    "use `lvs_sched mh` with the same servers on both nodes, so that they choose alike; or balance only as"
    " master: add the virtual server in notify_master and remove it in notify_backup; or balance a firewall"
    " mark that the other node's packets do not get"
)


class InstanceClients:
    """`client` is the only one that counts. `gaps` says what could not be seen."""

    def __init__(self, config: Config, host: Host, wire: Overheard, client: Address | None) -> None:
        self.gaps: list[str] = []
        self._config, self._host, self._wire, self._client = config, host, wire, client
        self._programs = local_programs()
        self._begun: list[Handshake] = []

    def awaited(self, instance: VrrpInstance) -> list[Address]:
        """Return the addresses whose clients go to a program here. With virtual servers an address without a
        program is usually a gateway, and their own examination watches the clients."""
        addresses = () if self._config.virtual_servers else addresses_of(instance)
        return [each for each in addresses if each in self._host.own_addresses]

    def have_arrived(self) -> bool:
        return any(map(self._counts, self._wire.begun))

    def close_list(self) -> None:
        """Leave out later handshakes, whose answers may not be seen."""
        self._begun = list(filter(self._counts, self._wire.begun))

    def _counts(self, handshake: Handshake) -> bool:
        return self._client in (None, handshake.client.address)

    def findings(self, instance: VrrpInstance, election: Election) -> Iterator[Finding]:
        for vs in self._config.virtual_servers:
            if (
                vs.endpoint
                and vs.endpoint.address in addresses_of(instance)
                and (why := self._loop(vs, election))
            ):
                what = (
                    f"both nodes balance {vs.endpoint} to each other, so some connections go round in a loop"
                )
                yield failed(
                    Step.SERVER,
                    Problem("vrrp_balancing_loop", what, election.where, why, LOOP_REMEDY, Severity.CRITICAL),
                )
        if election.is_master and (addresses := self.awaited(instance)):
            begun = [each for each in self._begun if each.server.address in addresses]
            accepted = [each for each in begun if each in self._wire.accepted]
            yield (listener := self._listener(instance, election.where, addresses, is_served=bool(accepted)))
            if accepted:
                yield passed(
                    Step.CLIENT, f"{accepted[0].client.address} was accepted at {accepted[0].server}"
                )
            elif begun and listener.problem is None:
                yield failed(Step.CLIENT, self._failure(election.where, begun), is_seen=True)
            elif not begun:
                yield untested(Step.CLIENT, "none has begun a TCP connection: connect while the doctor waits")
                self.gaps += [f"{self._client} was not seen to get through"] if self._client else []

    def _listener(
        self, instance: VrrpInstance, where: str, addresses: list[Address], *, is_served: bool
    ) -> Finding:
        programs = [each for each in self._programs if any(map(each.takes, addresses))]
        if ports := sorted({(each.endpoint.port, each.protocol.name) for each in programs}):
            return passed(Step.LISTENER, ", ".join(f"{name} {port}" for port, name in ports[:MAX_PORTS]))
        if is_served:
            return passed(Step.LISTENER, "the node passes the connections on")
        remedy = f"{TRACK_REMEDY}; {GATEWAY_REMEDY}"
        problem = Problem(
            "vrrp_no_listener", f"nothing listens on {addresses[0]}", where, "", remedy, Severity.CRITICAL
        )
        is_expected = problem.unless_expected(self._config.global_defs.expected_problems) != problem
        is_refused = sum(each.server.address in addresses for each in self._wire.refused) > 1
        if is_expected or is_refused or is_forwarding_off(instance.family):
            return failed(Step.LISTENER, problem)
        self.gaps.append(f"nothing listens on {addresses[0]}; {GATEWAY_REMEDY}")
        return untested(Step.LISTENER, "there is none, but the node forwards")

    def _failure(self, where: str, begun: list[Handshake]) -> Problem:
        """One connection may be that of a scanner."""
        server = max((each.server for each in begun), key=[each.server for each in begun].count)
        same = [each for each in begun if each.server == server]
        severity = Severity.CRITICAL if self._client or len(same) > 1 else Severity.WARNING
        evidence = f"connections that failed: {len(same)}, the first from {same[0].client.address}"
        is_bound = any(
            each.takes(server.address) and each.endpoint.port == server.port for each in self._programs
        )
        if word := dropped_by_vrrp(self._config).get(server.address, ("", ""))[1]:
            kind, what, remedy = (
                "vrrp_no_accept",
                f"`{word}` drops the packets to {server}",
                f"remove `{word}`, and reload",
            )
        elif not is_bound and not self._wire.refused.isdisjoint(same):
            kind, what = "vrrp_no_listener", f"nothing listens on {server}, so clients are refused"
            remedy = TRACK_REMEDY
        else:
            kind, what = "no_answer", f"connections to {server} arrive, and are not accepted"
            remedy = "let the firewall pass the port, and see whether the application hangs or is absent"
        return Problem(kind, what, where, evidence, remedy, severity)

    def _loop(self, vs: VirtualServer, election: Election) -> str:
        """Return what shows that this node and another one are DR servers of each other."""
        assert vs.endpoint is not None
        servers = [
            rs.endpoint.address for rs in vs.real_servers if rs.forwarding is Forwarding.DR and rs.weight
        ]
        if not any(map(self._host.is_local, servers)):
            return ""
        if not election.is_master:
            masters = [each.source for each in election.heard if each.source in servers]
            is_looping = (
                masters and vs.scheduler not in BY_CLIENT and self._host.is_local(vs.endpoint.address)
            )
            return (
                f"this backup has the address, and the service with the master {masters[0]}"
                if is_looping
                else ""
            )
        for handshake, server in self.returned():
            is_probe = self._host.is_local(handshake.client.address)  # it went there against its hash
            if (
                handshake.server == vs.endpoint
                and server in servers
                and not (is_probe and vs.scheduler in BY_CLIENT)
            ):
                return f"the server {server} has sent a connection of {handshake.client.address} back"
        return ""

    def returned(self) -> Iterator[tuple[Handshake, Address]]:
        """Yield each SYN that this node has sent on and got back, with each address of its sender."""
        back = [(each, sender.mac) for each in self._wire.passed_on for sender in self._wire.begun[each]]
        for (_, address), mac in self._host.neighbours().items() if back else ():
            yield from ((each, address) for each, by in back if by == mac and address != each.client.address)

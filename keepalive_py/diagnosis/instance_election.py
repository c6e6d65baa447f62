"""Whether a VRRP instance has exactly one master, and if not, why its nodes do not hear each other.

`instances` gathers the inputs, and creates an `Election` for each instance. A split is a state with two
masters. A host claims an address when it answers ARP or neighbour discovery for it, and a *rival* is another
host that claims or advertises a virtual address of the instance.

This is a part of `keepalive-ctl doctor`. Each `Finding` marks one step of its report as passed, failed or
untested:

    PEERS      the other nodes are there, and are configured as peers
    ADVERTS    adverts leave a master, and reach a backup
    ADDRESS    exactly one host has the virtual addresses

A step can get several findings, and the report shows the worst outcome.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.language.diagnostics import Diagnostic
from keepalive_py.config.model import Config
from keepalive_py.config.vrrp_consistency import is_strict, version_of
from keepalive_py.diagnosis.overheard import PacketCapture, SeenAdvert
from keepalive_py.diagnosis.owners import moving_remedy
from keepalive_py.diagnosis.report import Finding, Step, failed, passed, untested
from keepalive_py.kernel.host_network import Host
from keepalive_py.net import Address, Family
from keepalive_py.problem import Problem, Severity
from keepalive_py.wire.vrrp import GROUP_IPV4, GROUP_IPV6, PROTOCOL_AH, PROTOCOL_VRRP

__all__ = ["Election", "addresses_of"]

# The daemon's status of one instance. `master` is the address of the master that a backup hears.
# `other_master` is true if the instance, as master, sees signs of a second one.
Status = Mapping[str, Any]

SAME_SETTINGS: Final = "give the instance the same {} on all nodes"
CORRECT_PEERS: Final = "write the own address of each other node in unicast_peer"
VIRTUAL_LINK_KINDS: Final = ("macvlan", "ipvlan")  # the links of use_vmac and use_ipvlan


def addresses_of(instance: VrrpInstance) -> list[Address]:
    return [line.address for line in instance.all_addresses]


def _explains_split(problem: Problem) -> bool:
    """Return whether a problem of the daemon can cause two masters.

    A refused advert that is only a warning may belong to another cluster, so it does not count.
    """
    is_refusal = problem.kind == "vrrp_advert_refused" and problem.severity is Severity.CRITICAL
    return is_refusal or problem.kind == "vrrp_advert_not_sent"


def _as_cause_of_split(cause: Finding) -> Finding:
    """Turn a warning into the critical cause of a split.

    A warning's text may end with a predicted consequence: "CAUSE, so EFFECT". The split is now a fact, so the
    text becomes "two nodes are masters: CAUSE".
    """
    assert cause.problem is not None
    if cause.problem.severity is not Severity.WARNING:
        return cause
    what = f"two nodes are masters: {cause.problem.what.partition(', so ')[0]}"
    return failed(cause.step, replace(cause.problem, what=what, severity=Severity.CRITICAL))


class Election:
    """Examines the election of one instance, from the adverts on the wire and the daemon's status."""

    def __init__(
        self, config: Config, instance: VrrpInstance, host: Host, capture: PacketCapture,
        macs_by_address: Mapping[Address, set[bytes]], status_before: Status, status: Status,
        listened_long_enough: bool,
    ) -> None:  # fmt: skip
        self._defs = config.global_defs
        self._instance = instance
        self._host = host
        # The hardware addresses of the other hosts that answer for an address. The set is empty if none has
        # answered, and there is no entry for an address that was not asked for.
        self._macs_by_address = macs_by_address
        # The daemon's status of the instance before and after the listening; empty without a daemon.
        self._status_before = status_before
        self._status = status
        # Whether the listening was long enough for two adverts.
        self._listened_long_enough = listened_long_enough
        self._addresses = addresses_of(instance)
        self.where = f"vrrp_instance {instance.name}"
        # Whether the instance has kept its state during the listening.
        self.is_steady = status_before.get("changed_at") == status.get("changed_at")
        self.is_master = (
            status["state"] == "MASTER" if status else any(map(self._is_on_link, self._addresses))
        )

        adverts = [advert for advert in capture.adverts if not advert.addresses.isdisjoint(self._addresses)]
        self._is_sending = any(advert.is_sent for advert in adverts)
        # The adverts of other nodes for the addresses of this instance.
        self.peer_adverts = [
            advert for advert in adverts if not advert.is_sent and advert.source not in host.own_addresses
        ]
        # A virtual address of each other host that has one, by its hardware address.
        self._vip_by_rival_mac: dict[bytes, Address] = {}
        for address in self._addresses:
            for mac in sorted(macs_by_address.get(address, ())):
                self._vip_by_rival_mac[mac] = address
        # One advert of another node may be its last before it gave way. Only repeated adverts show a master.
        # `capture.adverts` counts how often each was seen.
        self._hears_repeatedly = any(capture.adverts[advert] > 1 for advert in self.peer_adverts)
        has_rival = bool(self._vip_by_rival_mac or self._hears_repeatedly or status.get("other_master"))
        self._is_split = self.is_master and self.is_steady and has_rival

    def findings(
        self, diagnostics: Sequence[Diagnostic], daemon_problems: Sequence[Problem]
    ) -> Iterator[Finding]:
        """Yield the findings of the instance. `daemon_problems` are the daemon's problems with its adverts.

        The four sources of causes are tried in order, and the first that finds any is used. If two nodes are
        masters, those causes become critical, and are shown in place of the split itself.
        """
        split_causes = [problem for problem in daemon_problems if _explains_split(problem)]
        for problem in daemon_problems:
            # `_second_master` reports the split itself, unless a cause is found.
            if problem not in split_causes and problem.kind != "vrrp_second_master":
                yield failed(Step.ADVERTS, problem)
        causes = (
            [*self._causes_in_config(diagnostics), *self._causes_in_interface()]
            or [failed(Step.ADVERTS, problem) for problem in split_causes]
            or list(self._causes_in_peer_adverts())
            or list(self._causes_in_arp_replies())
        )
        if not self._is_split:
            yield from causes
        elif causes:
            yield from map(_as_cause_of_split, causes)
        else:
            yield self._second_master(daemon_problems)
        yield from (self._peers_finding(), self._adverts_finding(), self._address_finding())

    def rival_may_be_backup(self) -> bool:
        """Tell whether the rival may be a mere backup that is set up like this node.

        That is so if it sends no adverts, and claims only addresses within the prefixes on our loopback. With
        192.0.2.1/24 on its own loopback, a backup answers ARP for 192.0.2.10 too.
        """
        if self.peer_adverts or not self._vip_by_rival_mac:
            return False
        links = self._host.links
        prefixes = [assigned.network for index, assigned in self._host.addresses if links[index].is_loopback]
        return all(
            any(address in prefix for prefix in prefixes) for address in self._vip_by_rival_mac.values()
        )

    def _failed(
        self, step: Step, kind: str, what: str, evidence: str, remedy: str, *, is_critical: bool = False
    ) -> Finding:
        severity = Severity.CRITICAL if is_critical else Severity.WARNING
        return failed(step, Problem(kind, what, self.where, evidence, remedy, severity))

    def _is_on_link(self, address: Address) -> bool:
        """Return whether this host has the address other than on its loopback, where a DR server has it."""
        links = self._host.links
        return any(
            assigned.ip == address and not links[index].is_loopback
            for index, assigned in self._host.addresses
        )

    # ------------------------------------------------------------ causes

    def _causes_in_config(self, diagnostics: Sequence[Diagnostic]) -> Iterator[Finding]:
        """Yield the parser's diagnostics about a `unicast_peer` that is a virtual address."""
        for diagnostic in diagnostics:
            # `context` is the position of the enclosing block, and `subject` that of the faulty line.
            is_of_instance = diagnostic.context == self._instance.where
            if diagnostic.code == "peer-is-virtual" and is_of_instance and diagnostic.subject:
                line = f"{diagnostic.subject.file}:{diagnostic.subject.line}"
                remedy = "write the other node's own address there"
                yield self._failed(Step.PEERS, "vrrp_wrong_peer", diagnostic.summary, line, remedy)

    def _causes_in_interface(self) -> Iterator[Finding]:
        """Find unicast peers that are on another interface than the instance uses.

        The search is skipped on a backup that hears its master, because that shows that the path works.
        """
        interface = self._instance.interface
        if not interface or self._status.get("master"):
            return
        for peer in self._instance.unicast_peers:
            route = self._host.route(peer.address)
            if not route or route.gateway or route.is_local or peer.address.is_link_local:
                continue  # the route does not show on which link the peer is
            if route.link.name != interface and route.link.kind not in VIRTUAL_LINK_KINDS:
                what = f"the peer {peer.address} is on {route.link.name}, but the adverts use {interface}"
                remedy = f"write `interface {route.link.name}`, and `dev {interface}` behind the addresses"
                remedy += f"; or use source and peers of {interface}"
                yield self._failed(Step.PEERS, "vrrp_wrong_interface", what, "", remedy)

    def _causes_in_peer_adverts(self) -> Iterator[Finding]:
        """Explain why the adverts of another master do not count, although they reach this node."""
        if not (self.is_master and self.is_steady and self._hears_repeatedly):
            return
        interface = self._instance.interface
        # Prefer an advert that has arrived on the instance's interface.
        advert = min(self.peer_adverts, key=lambda candidate: candidate.interface != interface)
        evidence = f"{advert.source} advertises to {advert.destination} on {advert.interface}"
        if advert.virtual_router_id != self._instance.virtual_router_id:
            what = f"the other node has virtual_router_id {advert.virtual_router_id}"
            yield self._failed(
                Step.ADVERTS,
                "vrrp_settings_differ",
                what,
                evidence,
                SAME_SETTINGS.format("virtual_router_id"),
            )
        elif interface and advert.interface != interface:
            what = f"the other node's adverts arrive on {advert.interface}, but the instance uses {interface}"
            remedy = "let `interface` name the same network on all nodes"
            yield self._failed(Step.ADVERTS, "vrrp_wrong_interface", what, evidence, remedy)
        elif setting := self._differing_setting(advert):
            what = f"the other node's adverts have another {setting}"
            yield self._failed(
                Step.ADVERTS, "vrrp_settings_differ", what, evidence, SAME_SETTINGS.format(setting)
            )
        elif self._daemon_has_received_nothing():
            what = "the adverts are dropped on this node, as by a firewall"
            evidence += ", and the daemon gets none"
            remedy = (
                f"accept IP protocol {PROTOCOL_AH if advert.has_ah else PROTOCOL_VRRP} on {advert.interface}"
            )
            remedy += "; if you do, look at rp_filter"
            yield self._failed(Step.ADVERTS, "vrrp_adverts_filtered", what, evidence, remedy)
        elif self._lacks_peer(advert.source):
            what = f"{advert.source} is not a unicast_peer, so it gets no adverts"
            yield self._failed(
                Step.PEERS, "vrrp_wrong_peer", what, evidence, f"add {advert.source} to unicast_peer"
            )

    def _lacks_peer(self, address: Address) -> bool:
        peers = self._instance.unicast_peers
        return bool(peers) and all(peer.address != address for peer in peers)

    def _daemon_has_received_nothing(self) -> bool:
        """Return whether a daemon runs, and has got no advert during the listening."""
        if not self._status:
            return False
        return self._reception_state(self._status) == self._reception_state(self._status_before)

    def _reception_state(self, status: Status) -> object:
        """Return the parts of a status that change when the daemon accepts or refuses an advert."""
        return status.get("statistics", {}).get("advert_rcvd"), status.get("refused_advert")

    def _differing_setting(self, advert: SeenAdvert) -> str:
        """Return the name of a setting in which the advert differs from this instance, or ""."""
        instance = self._instance
        defs = self._defs
        uses_ah = instance.authentication is not None and instance.authentication.type == "AH"
        sends_ah = uses_ah and version_of(instance, defs) == 2 and not is_strict(instance, defs)
        if advert.has_ah != sends_ah:
            return "auth_type"
        sends_multicast = not instance.unicast_peers
        if advert.destination.is_multicast != sends_multicast:
            return "choice of multicast or unicast_peer"
        if advert.destination.is_multicast:
            if instance.family is Family.INET:
                usual = str(defs.vrrp_mcast_group4 or GROUP_IPV4)
            else:
                usual = str(defs.vrrp_mcast_group6 or GROUP_IPV6)
            own_group = str(instance.multicast_group or usual)
            return "multicast group" if str(advert.destination) != own_group else ""
        # The peers have to send to this node's `unicast_src_ip`, if it has one.
        return "unicast address" if instance.source not in (None, advert.destination) else ""

    def _other_peers(self) -> list[Address]:
        """Return the unicast peers without this node, which a file that all nodes share may list too."""
        peers = self._instance.unicast_peers
        return [peer.address for peer in peers if not self._host.is_local(peer.address)]

    def _causes_in_arp_replies(self) -> Iterator[Finding]:
        """Find from the answers to ARP that the other master is no unicast peer, or that a peer is silent."""
        peers = self._other_peers()
        if self._is_split:
            yield from self._master_outside_peers(peers)
        elif self._status.get("state") != "FAULT":  # in FAULT its own link may be down
            yield from self._silent_peers(peers)

    def _master_outside_peers(self, peers: Sequence[Address]) -> Iterator[Finding]:
        peer_macs = {mac for peer in peers for mac in self._macs_by_address.get(peer, ())}
        # With a macvlan, a peer may answer for a virtual address with another MAC address than its own.
        are_peer_macs_known = (
            all(peer in self._macs_by_address for peer in peers) and not self._instance.has_own_links
        )
        non_peer_macs = [mac for mac in self._vip_by_rival_mac if mac not in peer_macs]
        if self._instance.unicast_peers and are_peer_macs_known and non_peer_macs:
            mac = non_peer_macs[0]
            evidence = f"{mac.hex(':')} has {self._vip_by_rival_mac[mac]}, and is none of the peers"
            what = "the other master is not a unicast_peer, so it gets no adverts"
            yield self._failed(Step.PEERS, "vrrp_wrong_peer", what, evidence, CORRECT_PEERS)

    def _silent_peers(self, peers: Sequence[Address]) -> Iterator[Finding]:
        for peer in peers:
            if self._macs_by_address.get(peer) == set():  # it was asked for, and nobody has answered
                what = f"the peer {peer} does not answer"
                evidence = "no host on the link claims its address"
                remedy = f"start that node, or {CORRECT_PEERS}"
                yield self._failed(Step.PEERS, "vrrp_peer_silent", what, evidence, remedy)

    def _second_master(self, daemon_problems: Sequence[Problem]) -> Finding:
        """Report a split whose cause is not on this node."""
        kind = "vrrp_second_master"
        if self.peer_adverts:
            what = "two nodes are masters: the other one does not take this node's adverts"
            evidence = f"{self.peer_adverts[0].source} goes on advertising"
            remedy = "run the doctor on that node"
        elif self._vip_by_rival_mac:
            mac, address = next(iter(self._vip_by_rival_mac.items()))
            what = "another host has the address too"
            evidence = f"{mac.hex(':')} claims {address}"
            if self._listened_long_enough:
                evidence += ", and no advert of it arrives"
            remedy = moving_remedy(address, is_multicast=not self._instance.unicast_peers)
            # A second master would keep announcing the address, and the daemon would have noticed it. So this
            # is some other host with the same address.
            if not self._status.get("other_master"):
                kind = "second_owner"
        else:
            what = "another node is master too"
            evidence = "; ".join(problem.evidence for problem in daemon_problems)
            remedy = "run the doctor on that node"
        return self._failed(Step.ADDRESS, kind, what, evidence, remedy, is_critical=True)

    # ------------------------------------------------------------ the steps without a cause

    def _peers_finding(self) -> Finding:
        answering = [str(peer) for peer in self._other_peers() if self._macs_by_address.get(peer)]
        if answering:
            return passed(Step.PEERS, f"on the link: {', '.join(answering)}")
        if self.peer_adverts:
            return passed(Step.PEERS, f"{self.peer_adverts[0].source} advertises")
        return untested(Step.PEERS, "a backup is silent: run the doctor there too")

    def _adverts_finding(self) -> Finding:
        if self.is_master and self._is_sending:
            return passed(Step.ADVERTS, "adverts leave this node")
        if not self.is_master and self.peer_adverts:
            return passed(
                Step.ADVERTS,
                f"adverts of {self.peer_adverts[0].source} arrive on {self.peer_adverts[0].interface}",
            )
        should_advertise = (
            self._listened_long_enough
            and self.is_steady
            and self.is_master
            and self._instance.virtual_addresses
        )
        if should_advertise and not self._instance.unicast_peers and not self._status.get("send_errors"):
            what = "no advert leaves this node"
            remedy = "start the daemon, and let IP protocol 112 out"
            return self._failed(
                Step.ADVERTS, "vrrp_advert_not_sent", what, "no advert was seen in two intervals", remedy
            )
        return untested(
            Step.ADVERTS,
            "no advert was seen" + ("" if self._listened_long_enough else ": wait longer, with --wait"),
        )

    def _address_finding(self) -> Finding:
        if not self._addresses or not self.is_steady:
            return untested(
                Step.ADDRESS,
                "the state has just changed" if self._addresses else "the instance has no address",
            )
        if self.is_master:
            tracked = (line.address for line in self._instance.virtual_addresses if line.is_tracked)
            missing = [address for address in tracked if address not in self._host.own_addresses]
            if missing:
                what = "the master does not have its address"
                remedy = "see the log of the daemon"
                return self._failed(
                    Step.ADDRESS, "address_missing", what, str(missing[0]), remedy, is_critical=True
                )
            return passed(Step.ADDRESS, f"{self._addresses[0]} is on this node")
        if self._vip_by_rival_mac:
            mac, address = next(iter(self._vip_by_rival_mac.items()))
            return passed(Step.ADDRESS, f"{address} is at {mac.hex(':')}")
        nobody_advertises = self._listened_long_enough and not self.peer_adverts
        was_asked_for = self._addresses[0] in self._macs_by_address
        if not self._status and nobody_advertises and was_asked_for:
            what = "no node is master"
            evidence = f"no advert arrives, and no host claims {self._addresses[0]}"
            return self._failed(
                Step.ADDRESS, "vrrp_no_master", what, evidence, "start the daemon", is_critical=True
            )
        return untested(Step.ADDRESS, f"no host was seen to have {self._addresses[0]}")

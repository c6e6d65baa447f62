"""What a trial knows about the node at one moment. Pure.

A trial is a reload that is watched, and rolled back if it does harm. `node_reader` builds these views before
and after the change, and `evaluation` compares them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from keepalive_py.config.model import CheckConfig, Forwarding, Tunnel
from keepalive_py.net import Address, Endpoint
from keepalive_py.node.addresses import HeldAddress
from keepalive_py.plan.table import ServiceKey
from keepalive_py.problem import Problem

__all__ = ["MAX_COUNTED", "Counts", "Election", "NodeView", "ServerPath", "ServerView", "ServiceView"]

MAX_COUNTED: Final = 2000  # connections of one server that a trial reads


class ServerPath(NamedTuple):
    """How the packets of clients travel to a real server."""

    forwarding: Forwarding
    port: int
    tunnel: Tunnel = Tunnel()
    local_addresses: frozenset[Address] = frozenset()


class Counts(NamedTuple):
    """The counters of one service."""

    seconds: float = 0.0  # in which they were counted
    admitted: int = 0  # new connections
    packets_in: int = 0
    packets_out: int = 0
    dropped: int = 0  # attempts to connect, by a limit that the edit has lowered
    is_full: bool = False  # the edit has lowered a `uthreshold`, and each server has reached its threshold

    def since(self, first: Counts) -> Counts:
        """Return the growth since `first`. In both operands, `seconds` is the time of the reading."""
        # The dataplane's counters can be reset. `dropped` is the daemon's own total.
        return self._replace(
            seconds=self.seconds - first.seconds,
            admitted=max(0, self.admitted - first.admitted),
            packets_in=max(0, self.packets_in - first.packets_in),
            packets_out=max(0, self.packets_out - first.packets_out),
            dropped=self.dropped - first.dropped,
        )


class Election(NamedTuple):
    """The state of one address whose VRRP instance the edit has changed."""

    instance: str
    is_open: bool = False  # a second master may still appear
    is_asked: bool = True  # the hosts on the link could be asked who has the address
    rivals: tuple[str, ...] = ()  # the MAC addresses of other hosts that have the address too


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerView:
    """One real server of one service."""

    path: ServerPath
    source: str = ""  # the list in DNS or etcd from which it comes; "" for a server of the file
    checks: tuple[CheckConfig, ...] = ()
    check_failure: str = ""  # why a health check has it down
    awaits_check: bool = False  # with `alpha`, it is down until its first check
    is_in_pool: bool = True  # it may get new connections
    was_in_pool: bool = True  # at some moment since the change
    is_idle_backup: bool = False  # it gets no clients while the primary servers work
    is_listed: bool = True  # False if DNS or etcd has dropped it, although it may still serve
    is_ejected: bool = False  # by `observe_clients`
    connections: int = 0  # before the change
    completed: int = 0  # handshakes of clients; after the change, only those that began since
    stuck: int = 0  # handshakes that did not complete in time
    # A probe is the trial's own test of `path`. Without a result, neither of these two is set.
    is_probe_answered: bool = False
    probe_failure: Problem | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceView:
    """One service: an address with protocol and port, or a firewall mark."""

    servers: Mapping[Endpoint, ServerView]
    name: str = ""
    is_changed: bool = False  # the new file has other settings for it, or adds it
    is_up: bool = True  # it has its quorum, and a real server gets connections
    was_down: bool = False  # at some moment since the change
    is_emptied: bool = False  # the file gives no server a weight
    is_suspended: bool = False  # by `ha_suspend`
    is_checked: bool = True  # its new health checks have a verdict
    is_about_to_fail: bool = False  # it is up only because failing checks have retries left
    counts: Counts = Counts()  # since the change
    lowered_limits: Collection[str] = ()  # the keywords of the limits that the edit has lowered
    untestable: Collection[str] = ()  # changed keywords whose effect no handshake shows
    clients: frozenset[Address] = frozenset()  # that were served shortly before the change
    # Those of `clients` that an access list denies, each with the reason.
    denied: Mapping[Address, str] = field(default_factory=dict)
    has_new_access_list: bool = False

    @property
    def connections(self) -> int:
        return sum(server.connections for server in self.servers.values())


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeView:
    """The whole node, before a change or `age` seconds after it."""

    services: Mapping[ServiceKey, ServiceView] = field(default_factory=dict)
    unaffected: Collection[ServiceKey] = ()  # the services on which the edit has no effect
    # The virtual addresses, each with its state on this node.
    addresses: Mapping[Address, HeldAddress] = field(default_factory=dict)
    elections: Mapping[Address, Election] = field(default_factory=dict)
    # The changed name servers and members of etcd that have not answered yet, with their last failure if any.
    unanswered: Mapping[str, Problem | None] = field(default_factory=dict)
    problems: Sequence[Problem] = ()
    expected_problems: Sequence[Sequence[str]] = ()  # the lines of `expected_problem`
    blind_spot: str = ""  # why handshakes and probes are unknown; "" if they are known
    age: float = 0.0
    is_overdue: bool = False  # the trial waits no longer for outstanding evidence

"""Choose the members of a pool from the records of an answer. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from keepalive_py.config.blocks.dns_pool import DnsPool
from keepalive_py.config.model import VirtualServer
from keepalive_py.net import Endpoint
from keepalive_py.pools.dns.answers import Record
from keepalive_py.pools.members import can_have, order_key

__all__ = ["LeftOut", "Selection", "select_members"]


class LeftOut(NamedTuple):
    """A server of an answer that the pool does not take, and why."""

    endpoint: Endpoint
    reason: str


class Selection(NamedTuple):
    records: dict[Endpoint, Record]
    left_out: list[LeftOut]


def select_members(vs: VirtualServer, pool: DnsPool, records: Iterable[Record]) -> Selection:
    """Split the records into those that the pool accepts and those that it leaves out.

    The result is the same for any order of the records, so that all nodes agree.
    """
    accepted: dict[Endpoint, Record] = {}
    left_out: dict[Endpoint, LeftOut] = {}
    for record in sorted(records, key=_preference):
        endpoint = Endpoint(record.address, record.port or pool.port)
        if endpoint in accepted:
            continue
        reason = _reason_to_leave_out(vs, pool, endpoint)
        if not reason and len(accepted) == pool.max_servers:
            reason = f"beyond max_servers {pool.max_servers}"
        if reason:
            left_out[endpoint] = LeftOut(endpoint, reason)
        else:
            accepted[endpoint] = record
    return Selection(accepted, list(left_out.values()))


def _preference(record: Record) -> tuple[int, str, int]:
    """Return a sort key. The first record wins if a server has several, or if the pool is full."""
    return record.priority, order_key(Endpoint(record.address, record.port)), -record.weight


def _reason_to_leave_out(vs: VirtualServer, pool: DnsPool, endpoint: Endpoint) -> str:
    """Return why the pool must not take this server, or "" if it may."""
    address = endpoint.address
    if not pool.allows(address):
        return "outside allowed_network"
    if address.is_unspecified or address.is_multicast:
        return "not the address of a host"
    if endpoint == vs.endpoint:
        return "the virtual server itself"
    if endpoint.port == 0:
        return "without a port"
    # An SRV record names its own port. Only NAT and FULLNAT can send packets to another port than that of the
    # virtual server, which `pool.endpoint` has inherited.
    if pool.has_srv_records and pool.endpoint.port and not can_have(pool, endpoint):
        return f"{pool.forwarding.value} cannot change the port"
    return ""

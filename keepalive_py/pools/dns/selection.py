"""Choose the members of a pool from the records of an answer. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from keepalive_py.config.blocks.dns_pool import DnsPool
from keepalive_py.config.model import VirtualServer
from keepalive_py.net import Endpoint
from keepalive_py.pools.dns.answers import Record
from keepalive_py.pools.members import Member, can_have, order_key

__all__ = ["LeftOut", "Selection", "select_members"]


class LeftOut(NamedTuple):
    """A server of an answer that the pool does not take, and why."""

    endpoint: Endpoint
    reason: str


class Selection(NamedTuple):
    """`equals` are the members whose priority has only one weight. Name servers invent such weights: Consul
    gives 1, and CoreDNS 100 divided by the number of pods."""

    members: list[Member]
    left_out: list[LeftOut]
    equals: tuple[Member, ...] = ()


def select_members(vs: VirtualServer, pool: DnsPool, records: Iterable[Record]) -> Selection:
    """Return the same result for any order of the records, so that all nodes agree."""
    accepted: dict[Endpoint, Record] = {}
    left_out: dict[Endpoint, LeftOut] = {}
    for record in sorted(records, key=_preference):
        endpoint = Endpoint(record.address, record.port or pool.port)
        if endpoint in accepted:
            continue
        reason = _objection(vs, pool, endpoint)
        if not reason and len(accepted) == pool.max_servers:
            reason = f"beyond max_servers {pool.max_servers}"
        if reason:
            left_out[endpoint] = LeftOut(endpoint, reason)
        else:
            accepted[endpoint] = record
    members = _members(accepted)
    return Selection(members, list(left_out.values()), _equals(members, accepted))


def _preference(record: Record) -> tuple[int, str, int]:
    """Put first what counts if a server has several records, or if the pool is full."""
    return record.priority, order_key(Endpoint(record.address, record.port)), -record.weight


def _objection(vs: VirtualServer, pool: DnsPool, endpoint: Endpoint) -> str:
    address = endpoint.address
    if not pool.allows(address):
        return "outside allowed_network"
    if address.is_unspecified or address.is_multicast:
        return "not the address of a host"
    if endpoint == vs.endpoint:
        return "the virtual server itself"
    if endpoint.port == 0:
        return "without a port"
    if pool.has_srv_records and pool.endpoint.port and not can_have(pool, endpoint):
        return f"{pool.forwarding.value} cannot change the port"
    return ""


def _equals(members: list[Member], records: dict[Endpoint, Record]) -> tuple[Member, ...]:
    weights: dict[int, set[int]] = {}
    for record in records.values():
        weights.setdefault(record.priority, set()).add(record.weight)
    weighted = (member for member in members if member.weight is not None)
    return tuple(member for member in weighted if len(weights[records[member.endpoint].priority]) == 1)


def _members(records: dict[Endpoint, Record]) -> list[Member]:
    """Make backups of the later priorities. Weights that are all 0 in a priority say nothing (RFC 2782)."""
    first_priority = min((record.priority for record in records.values()), default=0)
    weighted_priorities = {record.priority for record in records.values() if record.weight}
    members = []
    for endpoint, record in records.items():
        weight = record.weight if record.priority in weighted_priorities else None
        members.append(Member(endpoint, weight, is_backup=record.priority > first_priority))
    return members

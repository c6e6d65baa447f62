"""The VRRP MIBs of RFC 2787 (instances of version 2) and RFC 6527 (all instances). Pure.

A `Columns` table maps the number of a column in the MIB to its type, and to a function that reads its value
from a row. Scalars are written as a table with the single row SCALAR. `truth` gives 1 for true, 2 for false.

An `Instance` has its `block` of the configuration, its resolved settings (`router`) and its present `status`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from ipaddress import ip_address
from operator import itemgetter
from typing import Final, NamedTuple

from keepalive_py.daemon.mibs.common import GAUGE, INTEGER, SCALAR, STRING, truth
from keepalive_py.daemon.mibs.vrrp_objects import links_of
from keepalive_py.net import Family
from keepalive_py.snmp.tree import Column, Columns, Content, table
from keepalive_py.vrrp.dumps import State
from keepalive_py.vrrp.dumps.instance import Instance, instances
from keepalive_py.wire.agentx import Oid, Type

V2 = (1, 3, 6, 1, 2, 1, 68)
V3 = (1, 3, 6, 1, 2, 1, 207)
V2_ENTRY = (*V2, 1, 3, 1)
V2_OPERATIONS_ROOT = (*V2, 1)
V2_ADDRESS_ENTRY = (*V2, 1, 4, 1)
V2_STATISTICS_ROOT = (*V2, 2)
V2_STATISTICS_ENTRY = (*V2, 2, 4, 1)
V3_ENTRY = (*V3, 1, 1, 1, 1)
V3_ADDRESS_ENTRY = (*V3, 1, 1, 2, 1)
V3_STATISTICS_ROOT = (*V3, 1, 2)
V3_STATISTICS_ENTRY = (*V3, 1, 2, 5, 1)
STATES: Final = {"INIT": 1, "FAULT": 1, "BACKUP": 2, "MASTER": 3}
ACTIVE: Final = 1  # RowStatus
# The reasons why a router has become master.
NEVER_MASTER = 0
BY_PRIORITY = 1
NO_RESPONSE = 3
PROTOCOL_ERRORS: Final = {"ip_ttl_err": 1, "version_err": 2, "checksum_err": 3}
# The errors that both MIBs count for the whole node, in the order of their object numbers.
SHARED_ERRORS: Final = ("checksum_err", "version_err", "vrid_err")
REFRESH_RATE: Final = 1000  # ms


class Router(NamedTuple):
    """A row: one VRRP instance.

    `up_at` is the uptime of the SNMP master agent when the instance began to work, and `up_for` is the time
    since then. Both are in seconds.
    """

    instance: Instance
    ifindex: int
    hardware_address: bytes
    up_at: float
    up_for: float

    @property
    def v2_index(self) -> Oid:
        return self.ifindex, self.instance.router.virtual_router_id

    @property
    def v3_index(self) -> Oid:
        address_type = 2 if self.instance.router.family is Family.INET6 else 1
        return *self.v2_index, address_type

    def address(self, field: str) -> Content:
        """Return the address in this field of the instance's status."""
        text = self.instance.status[field]
        if text:
            return ip_address(text)
        return bytes(16 if self.instance.router.family is Family.INET6 else 4)  # all zeros

    def master(self) -> Content:
        """Return the address of the VRRP master, which is our own source address if we are master."""
        return self.address("source" if self.instance.is_master else "master")

    def master_reason(self) -> int:
        if not (self.instance.is_master or self.instance.status["statistics"]["become_master"]):
            return NEVER_MASTER
        return BY_PRIORITY if self.instance.router.starts_as_owner else NO_RESPONSE


def _count(kind: Type, name: str) -> tuple[Type, Callable[[Router], Content]]:
    return kind, lambda row: row.instance.status["statistics"][name]


V2_ROUTERS: Final[Columns[Router]] = {
    2: (STRING, lambda row: row.hardware_address),
    3: (INTEGER, lambda row: STATES[row.instance.status["state"]]),
    4: (INTEGER, lambda row: truth(row.instance.status["state"] != "FAULT")),  # admin state: up 1, down 2
    5: (INTEGER, lambda row: row.instance.router.priority),
    6: (INTEGER, lambda row: len(row.instance.router.addresses)),
    7: (Type.IP_ADDRESS, Router.master),
    8: (Type.IP_ADDRESS, lambda row: row.address("source")),
    9: (INTEGER, lambda row: row.instance.router.authentication + 1),  # the MIB counts the types from 1
    11: (INTEGER, lambda row: row.instance.router.advert_interval),
    12: (INTEGER, lambda row: truth(row.instance.router.preempt)),
    13: (Type.TIME_TICKS, lambda row: row.up_at * 100),  # in centiseconds
    14: (INTEGER, lambda _: 1),  # the protocol is IP
    15: (INTEGER, lambda _: ACTIVE),
}
V2_COUNTERS: Final = (
    "become_master", "advert_rcvd", "advert_interval_err", "auth_failure", "ip_ttl_err", "pri_zero_rcvd",
    "pri_zero_sent", "invalid_type_rcvd", "addr_list_err", "invalid_authtype", "authtype_mismatch",
    "packet_len_err",
)  # fmt: skip
V3_ROUTERS: Final[Columns[Router]] = {
    3: (STRING, Router.master),
    4: (STRING, lambda row: row.address("source")),
    5: (STRING, lambda row: row.hardware_address),
    6: (INTEGER, lambda row: STATES[row.instance.status["state"]]),
    7: (GAUGE, lambda row: row.instance.router.priority),
    8: (INTEGER, lambda row: len(row.instance.router.addresses)),
    9: (INTEGER, lambda row: round(row.instance.router.advert_interval * 100)),
    10: (INTEGER, lambda row: truth(row.instance.router.preempt)),
    11: (INTEGER, lambda row: truth(row.instance.block.accept)),
    12: (Type.TIME_TICKS, lambda row: row.up_for * 100),
    13: (INTEGER, lambda _: ACTIVE),
}
V3_STATISTICS: Final[Columns[Router]] = {
    1: _count(Type.COUNTER32, "become_master"),
    2: (INTEGER, Router.master_reason),
    3: _count(Type.COUNTER64, "advert_rcvd"),
    4: _count(Type.COUNTER64, "advert_interval_err"),
    5: _count(Type.COUNTER64, "ip_ttl_err"),
    6: (INTEGER, lambda row: PROTOCOL_ERRORS.get(row.instance.status["last_error"], 0)),
    7: _count(Type.COUNTER64, "pri_zero_rcvd"),
    8: _count(Type.COUNTER64, "pri_zero_sent"),
    9: _count(Type.COUNTER64, "invalid_type_rcvd"),
    10: _count(Type.COUNTER64, "addr_list_err"),
    11: _count(Type.COUNTER64, "packet_len_err"),
    13: (GAUGE, lambda _: REFRESH_RATE),
}


def routers(state: State, up_since: Mapping[str, float], agent_since: float, now: float) -> Iterator[Router]:
    """Yield a row for each instance whose interface exists.

    `up_since` says when each instance began to work, and `agent_since` when the SNMP master agent started.
    These times and `now` come from the same clock.
    """
    links = links_of(state)
    for instance in instances(state):
        if base := links.get(instance.block.interface):
            # The hardware address is that of the instance's own virtual interface, if it has one.
            address = links.get(instance.status["own_interface"], base)["hardware_address"]
            since = up_since.get(instance.router.name)
            up_at, up_for = (0.0, 0.0) if since is None else (max(since - agent_since, 0.0), now - since)
            yield Router(instance, base["ifindex"], bytes.fromhex(address.replace(":", "")), up_at, up_for)


def _addresses(entry: Oid, rows: Mapping[Oid, Router]) -> list[Column]:
    """Return the table of addresses. As in keepalived, an index has the bytes of the address without a length
    before them."""
    row_statuses: dict[Oid, int] = {}
    for index, row in rows.items():
        for address in row.instance.router.addresses:
            row_statuses[(*index, *address.packed)] = ACTIVE
    # The only column is the RowStatus. Each row is that number itself, so `int` reads it.
    return table(entry, row_statuses, {2: (INTEGER, int)})


def _errors(entry: Oid, kind: Type, errors: Mapping[str, int]) -> list[Column]:
    counts = {name: errors.get(name, 0) for name in SHARED_ERRORS}
    columns = {number: (kind, itemgetter(name)) for number, name in enumerate(SHARED_ERRORS, 1)}
    return table(entry, {SCALAR: counts}, columns)


def v2_columns(all_routers: list[Router], errors: Mapping[str, int], sends_traps: bool) -> list[Column]:
    rows = {row.v2_index: row for row in all_routers if row.instance.router.version == 2}
    counters = {number: _count(Type.COUNTER32, name) for number, name in enumerate(V2_COUNTERS, 1)}
    return [
        # Two scalars: the version of VRRP, which is 2, and whether traps are sent.
        *table(V2_OPERATIONS_ROOT, {SCALAR: sends_traps}, {1: (INTEGER, lambda _: 2), 2: (INTEGER, truth)}),
        *table(V2_ENTRY, rows, V2_ROUTERS),
        *_addresses(V2_ADDRESS_ENTRY, rows),
        *_errors(V2_STATISTICS_ROOT, Type.COUNTER32, errors),
        *table(V2_STATISTICS_ENTRY, rows, counters),
    ]


def v3_columns(all_routers: list[Router], errors: Mapping[str, int]) -> list[Column]:
    rows = {row.v3_index: row for row in all_routers}
    return [
        *table(V3_ENTRY, rows, V3_ROUTERS),
        *_addresses(V3_ADDRESS_ENTRY, rows),
        *_errors(V3_STATISTICS_ROOT, Type.COUNTER64, errors),
        *table(V3_STATISTICS_ENTRY, rows, V3_STATISTICS),
    ]

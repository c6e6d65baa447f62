"""Builds the SNMP traps, each as its OID and its variables. `component` sends them.

The traps of keepalived's MIB name their columns without the index of a row. In a call such as
`variables(SERVICE_ENTRY, SERVICES, service, 22)`, the numbers are keys of the given table, here SERVICES. The
tables are in `check_objects`, `vrrp_objects` and `rfc_objects`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from ipaddress import ip_address

from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.daemon.mibs import rfc_objects as rfc
from keepalive_py.daemon.mibs.check_objects import (
    SERVER_ENTRY,
    SERVERS,
    SERVICE_ENTRY,
    SERVICES,
    Server,
    Service,
)
from keepalive_py.daemon.mibs.common import CHECK, INTEGER, STRING, VRRP, truth
from keepalive_py.daemon.mibs.vrrp_objects import GROUP_ENTRY, INSTANCE_ENTRY, STATES, initial_state
from keepalive_py.health import events
from keepalive_py.snmp.tree import variables
from keepalive_py.text import as_utf8
from keepalive_py.wire.agentx import Oid, Type, Variable

Trap = tuple[Oid, list[Variable]]

SERVER_EVENTS = (events.ServerUp, events.ServerDown, events.ServerWithdrawn)
AUTHENTICATION_ERRORS = {"invalid_authtype": 1, "authtype_mismatch": 2, "auth_failure": 3}
QUORUM_STATES = {events.QuorumGained: 1, events.QuorumLost: 2, events.ServiceWithdrawn: 3}


def _name(entry: Oid, name: str) -> Variable:
    """Return the variable with the name of a sync group or an instance, which is column 2 of both tables."""
    return Variable((*entry, 2), STRING, as_utf8(name))


def of_group(name: str, state: str) -> Trap:
    return (*VRRP, 10, 0, 1), [_name(GROUP_ENTRY, name), Variable((*GROUP_ENTRY, 3), INTEGER, STATES[state])]


def of_instance(block: VrrpInstance, state: str) -> Trap:
    return (*VRRP, 10, 0, 2), [
        _name(INSTANCE_ENTRY, block.name),
        Variable((*INSTANCE_ENTRY, 4), INTEGER, STATES[state]),
        Variable((*INSTANCE_ENTRY, 5), INTEGER, initial_state(block)),
    ]


def of_new_master(row: rfc.Router, parts: Collection[str]) -> Iterator[Trap]:
    if "rfcv2" in parts and row.instance.router.version == 2:
        address = variables(rfc.V2_ENTRY, rfc.V2_ROUTERS, row, 7, index=row.v2_index)
        yield (*rfc.V2, 0, 1), list(address)
    if "rfcv3" in parts:
        address = variables(rfc.V3_ENTRY, rfc.V3_ROUTERS, row, 3, index=row.v3_index)
        reason = variables(rfc.V3_STATISTICS_ENTRY, rfc.V3_STATISTICS, row, 2, index=row.v3_index)
        yield (*rfc.V3, 0, 1), [*address, *reason]


def of_refusal(error: str, sender: str, parts: Collection[str]) -> Iterator[Trap]:
    """Yield the traps for a refused advert. The trap of RFC 2787 exists only for an IPv4 sender."""
    if "rfcv2" in parts and error in AUTHENTICATION_ERRORS and ":" not in sender:
        source = Variable((*rfc.V2, 1, 5, 0), Type.IP_ADDRESS, ip_address(sender).packed)
        yield (*rfc.V2, 0, 2), [source, Variable((*rfc.V2, 1, 6, 0), INTEGER, AUTHENTICATION_ERRORS[error])]
    if "rfcv3" in parts and error in rfc.PROTOCOL_ERRORS:
        yield (*rfc.V3, 0, 2), [Variable((*rfc.V3_STATISTICS_ENTRY, 6), INTEGER, rfc.PROTOCOL_ERRORS[error])]


def has_trap(event: events.Event) -> bool:
    if type(event) in QUORUM_STATES:
        return True
    return isinstance(event, SERVER_EVENTS) and not getattr(event, "quiet", False) and not event.rs.is_leaving


def of_event(event: events.Event, service: Service) -> Trap:
    """Return the trap for a change of a real server's state, or of a quorum."""
    # The service's type, then its address and port, or its group and firewall mark, and then its protocol.
    location_columns = (5, 6, 7) if service.vs.endpoint else (3, 4)
    identity = variables(SERVICE_ENTRY, SERVICES, service, 2, *location_columns, 8)
    counts = variables(SERVICE_ENTRY, SERVICES, service, 21, 20)  # the servers that are up, and all servers
    if isinstance(event, events.ServerEvent):
        # Only columns from the configuration are read, so the row needs no state.
        server_row = Server(service, event.rs, None)
        server = variables(SERVER_ENTRY, SERVERS, server_row, 3, 4, 5)  # address type, address and port
        status = Variable((*SERVER_ENTRY, 6), INTEGER, truth(isinstance(event, events.ServerUp)))
        return (*CHECK, 5, 0, 1), [*server, status, *identity, *counts]
    status = Variable((*SERVICE_ENTRY, 23), INTEGER, QUORUM_STATES[type(event)])
    quorum = variables(SERVICE_ENTRY, SERVICES, service, 22)
    return (*CHECK, 5, 0, 2), [*identity, status, *quorum, *counts]

"""The tables of VRRP in keepalived's MIB, except routes and rules, which are in `route_objects`. Pure.

Each table maps the number of a column in KEEPALIVED-MIB to its SNMP type and a function that takes a row and
returns the value. Rows are indexed from 1: by one number (`numbered`), or by owner and number (`nested`). So
the name (column 2) of the third instance has the OID INSTANCE_ENTRY.2.3. A function that returns None leaves
the object out, and `truth` encodes a boolean as SNMP does: 1 is true, and 2 is false.

`component` calls `vrrp_columns` with a `State`, which has the configuration and a dump of the VRRP process.
An `Instance` is one VRRP instance of it: `block` is what the file says, `router` has the resolved settings,
`status` the present state, and `defs` the global_defs.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from keepalive_py.config.blocks.vrrp.addresses import VirtualAddress
from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.blocks.vrrp.sync_group import SyncGroup
from keepalive_py.config.schema.value_types import Script
from keepalive_py.config.vrrp_consistency import first_set
from keepalive_py.daemon.mibs.common import (
    FALSE,
    GAUGE,
    INTEGER,
    STRING,
    VRRP,
    address_type,
    nested,
    numbered,
    truth,
)
from keepalive_py.snmp.tree import Column, Columns, Setter, table
from keepalive_py.vrrp.dumps import State
from keepalive_py.vrrp.dumps.instance import Instance, instances, quoted
from keepalive_py.wire.agentx import Oid

Links = Mapping[str, Mapping[str, Any]]

GROUP_ENTRY = (*VRRP, 1, 1)
INSTANCE_ENTRY = (*VRRP, 3, 1)
GROUP_MEMBER_ENTRY = (*VRRP, 2, 1)
ADDRESS_ENTRY = (*VRRP, 6, 1)
SCRIPT_ENTRY = (*VRRP, 9, 1)
FILE_ENTRY = (*VRRP, 13, 1)
BFD_ENTRY = (*VRRP, 18, 1)
PROCESS_ENTRY = (*VRRP, 21, 1)
# The columns of an instance that SET can change.
PRIORITY = 7
PREEMPT = 13
STATES: Final = {"INIT": 0, "BACKUP": 1, "MASTER": 2, "FAULT": 3, "STOP": 5, "DELETED": 6}
# The kernel's scopes (global, site, link, host) as values of InetScopeType.
SCOPES: Final = {0: 14, 200: 5, 253: 2, 254: 1}
PARAMETER_MATCHES: Final = {None: 0, "": 1, "partial": 2, "initial": 3}  # "" is an exact match


class TrackTables(NamedTuple):
    """Where the MIB has the `track_*` lines of one kind."""

    instance_table: int
    group_table: int
    name_column: int  # in both tables; the weight and `reverse` follow it


TRACKED: Final = {
    "interface": TrackTables(instance_table=4, group_table=14, name_column=1),
    "script": TrackTables(instance_table=5, group_table=15, name_column=2),
    "file": TrackTables(instance_table=12, group_table=16, name_column=2),
    "bfd": TrackTables(instance_table=17, group_table=19, name_column=2),
    "process": TrackTables(instance_table=20, group_table=22, name_column=2),
}


class AddressRow(NamedTuple):
    """A row of the table of addresses. `link` describes its interface, or is {} if that does not exist."""

    line: VirtualAddress
    link: Mapping[str, Any]
    is_advertised: bool


class TrackLine(NamedTuple):
    """A row of a table of tracked things."""

    name: str
    weight: int
    reverse: bool


def initial_state(block: VrrpInstance) -> int:
    is_master = block.state == "MASTER" or (block.state is None and block.priority == 255)
    return STATES["MASTER" if is_master else "BACKUP"]


def _command(script: Script | None) -> str | None:
    return quoted(script) or None


def _has_scripts(block: VrrpInstance | SyncGroup) -> int:
    scripts = block.notify_master, block.notify_backup, block.notify_fault, block.notify_stop, block.notify
    return truth(any(scripts))


def _sync_daemon_interface(row: Instance) -> str | None:
    """Return the interface of the IPVS sync daemon, if the daemon follows this instance."""
    daemon = row.defs.lvs_sync_daemon
    return daemon.interface if daemon and daemon.instance == row.router.name else None


INSTANCES: Final[Columns[Instance]] = {
    2: (STRING, lambda row: row.router.name),
    3: (GAUGE, lambda row: row.router.virtual_router_id),
    4: (INTEGER, lambda row: STATES[row.status["state"]]),
    5: (INTEGER, lambda row: initial_state(row.block)),
    6: (INTEGER, lambda row: STATES[row.status["state"]]),  # the wanted state, given as the present one
    PRIORITY: (INTEGER, lambda row: row.router.priority),
    8: (INTEGER, lambda row: row.status["effective_priority"]),
    9: (INTEGER, lambda row: truth(row.is_master)),
    10: (STRING, lambda row: row.status["own_interface"] or None),
    11: (INTEGER, lambda row: truth(row.router.tracks_own_interface)),
    # The interval is in seconds for version 2, and in centiseconds for version 3.
    12: (GAUGE, lambda row: round(row.router.advert_interval * (1 if row.router.version == 2 else 100))),
    PREEMPT: (INTEGER, lambda row: truth(row.router.preempt)),
    14: (GAUGE, lambda row: row.router.preempt_delay),
    15: (INTEGER, lambda row: row.router.authentication),
    16: (INTEGER, lambda row: truth(_sync_daemon_interface(row))),
    17: (STRING, _sync_daemon_interface),
    18: (STRING, lambda row: row.status["group"]),  # the sync group
    19: (GAUGE, lambda row: row.router.garp_delay),
    20: (INTEGER, lambda row: truth(row.sends_mail)),
    21: (INTEGER, lambda row: _has_scripts(row.block)),
    22: (STRING, lambda row: _command(row.block.notify_master)),
    23: (STRING, lambda row: _command(row.block.notify_backup)),
    24: (STRING, lambda row: _command(row.block.notify_fault)),
    25: (STRING, lambda row: _command(row.block.notify_stop)),
    26: (STRING, lambda row: _command(row.block.notify)),
    # Accept mode is a feature of version 3, so version 2 gets neither true nor false.
    27: (INTEGER, lambda row: 0 if row.router.version == 2 else truth(row.block.accept)),
    28: (INTEGER, lambda row: truth(row.block.promote_secondaries)),
    29: (INTEGER, lambda _: FALSE),  # links are never polled
    30: (INTEGER, lambda row: row.router.version),
    31: (STRING, lambda row: _command(row.block.notify_master_rx_lower_pri)),
    32: (STRING, lambda row: _command(row.block.notify_deleted)),
    33: (INTEGER, lambda row: truth(row.block.notify_deleted)),
    34: (INTEGER, lambda row: address_type(row.router.group)),  # the multicast group of the adverts
    35: (STRING, lambda row: row.router.group),
}
ADDRESSES: Final[Columns[AddressRow]] = {
    2: (INTEGER, lambda row: address_type(row.line.address)),
    3: (STRING, lambda row: row.line.address),
    4: (STRING, lambda row: (row.line.broadcast or bytes(4)) if row.line.address.version == 4 else None),
    5: (GAUGE, lambda row: row.line.prefix_length),
    6: (INTEGER, lambda row: SCOPES.get(row.line.scope, 0)),
    7: (INTEGER, lambda row: row.link.get("ifindex")),
    8: (STRING, lambda row: row.link.get("name")),
    9: (STRING, lambda row: row.line.label or None),
    10: (INTEGER, lambda row: truth(str(row.line.address) in row.link.get("addresses", ()))),
    11: (INTEGER, lambda row: truth(row.is_advertised)),
    12: (STRING, lambda row: row.line.peer),
}


def links_of(state: State) -> Links:
    return {link["name"]: link for link in state.dump.links}


def vrrp_columns(state: State, setters: Mapping[int, Setter]) -> list[Column]:
    """Return the columns of all tables. `setters` serve SET requests, by the column of INSTANCES."""
    all_instances = list(instances(state))
    links = links_of(state)
    addresses = nested(_addresses(instance, links) for instance in all_instances)
    default = state.settings.interfaces.default_interface
    # Static addresses belong to no instance, so their index begins with 0.
    for number, line in enumerate(state.config.static_addresses, 1):
        addresses[0, number] = AddressRow(line, links.get(line.interface or default, {}), is_advertised=False)
    return [
        *table(INSTANCE_ENTRY, numbered(all_instances), INSTANCES, setters),
        *table(ADDRESS_ENTRY, addresses, ADDRESSES),
        *_group_columns(state),
        *_track_line_columns(state, all_instances),
        *_tracker_columns(state),
    ]


def _addresses(instance: Instance, links: Links) -> Iterator[AddressRow]:
    block = instance.block
    lines = block.all_addresses
    # The VRRP process lists the interface of each address in this same order.
    for number, (line, name) in enumerate(zip(lines, instance.status["address_interfaces"], strict=False)):
        yield AddressRow(line, links.get(name, {}), is_advertised=number < len(block.virtual_addresses))


def _sync_groups(state: State) -> list[SyncGroup]:
    return [state.config.vrrp_groups[group.name] for group in state.settings.groups]


def _group_columns(state: State) -> list[Column]:
    defs = state.config.global_defs
    states = state.dump.status.groups
    columns: Columns[SyncGroup] = {
        2: (STRING, lambda row: row.name),
        3: (INTEGER, lambda row: STATES[states.get(row.name, "INIT")]),
        4: (
            INTEGER,
            lambda row: truth(first_set(row.smtp_alert, defs.smtp_alert_vrrp, defs.smtp_alert, False)),
        ),
        5: (INTEGER, _has_scripts),
        6: (STRING, lambda row: _command(row.notify_master)),
        7: (STRING, lambda row: _command(row.notify_backup)),
        8: (STRING, lambda row: _command(row.notify_fault)),
        9: (STRING, lambda row: _command(row.notify)),
        10: (INTEGER, lambda row: truth(row.tracking_weight)),
        11: (STRING, lambda row: _command(row.notify_stop)),
    }
    return [
        *table(GROUP_ENTRY, numbered(_sync_groups(state)), columns),
        *table(
            GROUP_MEMBER_ENTRY, nested(group.members for group in state.settings.groups), {2: (STRING, str)}
        ),
    ]


def _track_line_columns(state: State, all_instances: list[Instance]) -> Iterator[Column]:
    """Yield the tables of the `track_*` lines of the instances and the sync groups.

    An OID is VRRP.table.1.column.owner.line. So the weight of the fourth `track_script` line of the second
    instance is VRRP.5.1.3.2.4.
    """
    config = state.config
    blocks: Mapping[str, Mapping[str, Any]] = {
        "interface": {}, "script": config.vrrp_scripts, "file": config.track_files,
        "bfd": config.bfd_instances, "process": config.vrrp_processes,
    }  # fmt: skip
    instance_blocks = [instance.block for instance in all_instances]
    for kind, (instance_table, group_table, name_column) in TRACKED.items():
        columns: Columns[TrackLine] = {
            name_column: (STRING, lambda row: row.name),
            name_column + 1: (INTEGER, lambda row: row.weight),
            name_column + 2: (INTEGER, lambda row: truth(row.reverse)),
        }
        for table_number, owners in ((instance_table, instance_blocks), (group_table, _sync_groups(state))):
            lines = nested(getattr(owner, f"track_{kind}") for owner in owners)
            yield from table((*VRRP, table_number, 1), _track_rows(lines, blocks[kind]), columns)


def _track_rows(lines: Mapping[Oid, Any], tracked_blocks: Mapping[str, Any]) -> dict[Oid, TrackLine]:
    """Return a row for each line. What a line does not set comes from the block that it names."""
    rows: dict[Oid, TrackLine] = {}
    for index, line in lines.items():
        block = tracked_blocks.get(line.name)  # an interface has none
        weight = first_set(line.weight, getattr(block, "weight", 0))
        reverse = first_set(line.reverse, getattr(block, "reverse", False))
        rows[index] = TrackLine(line.name, weight, reverse)
    return rows


def _tracker_columns(state: State) -> Iterator[Column]:
    """Yield the tables of the scripts, files, BFD instances and processes that can be tracked."""
    config = state.config
    values = state.values  # the result of each tracker, by its kind and name
    yield from table(SCRIPT_ENTRY, numbered(config.vrrp_scripts.values()), {
        2: (STRING, lambda row: row.name),
        3: (STRING, lambda row: quoted(row.script)),
        4: (INTEGER, lambda row: row.interval),
        5: (INTEGER, lambda row: row.weight),
        # The script's result in the MIB's numbers: 1 if there is none yet, 2 for a failure, 3 for a success.
        6: (INTEGER, lambda row: {None: 1, 0: 2, 1: 3}[values.get(("script", row.name))]),
        7: (GAUGE, lambda row: row.rise),
        8: (GAUGE, lambda row: row.fall),
        9: (INTEGER, lambda row: truth(row.reverse)),
    })  # fmt: skip
    # A file that VRRP does not track has no value, and gets no row.
    files = (file for file in config.track_files.values() if ("file", file.name) in values)
    yield from table(FILE_ENTRY, numbered(files), {
        2: (STRING, lambda row: row.name),
        3: (STRING, lambda row: row.path),
        4: (INTEGER, lambda row: values["file", row.name]),
        5: (INTEGER, lambda row: row.weight),
        6: (INTEGER, lambda row: truth(row.reverse)),
    })  # fmt: skip
    yield from table(BFD_ENTRY, numbered(config.bfd_instances.values()), {
        2: (STRING, lambda row: row.name),
        3: (INTEGER, lambda row: values.get(("bfd", row.name))),
        4: (INTEGER, lambda row: row.weight),
        5: (INTEGER, lambda row: truth(row.reverse)),
    })  # fmt: skip
    yield from table(PROCESS_ENTRY, numbered(config.vrrp_processes.values()), {
        2: (STRING, lambda row: row.name),
        3: (STRING, lambda row: row.process),
        4: (STRING, lambda row: " ".join(row.arguments) or None),
        5: (INTEGER, lambda row: PARAMETER_MATCHES.get(row.param_match)),
        6: (INTEGER, lambda row: row.weight),
        7: (INTEGER, lambda row: truth(row.reverse)),
        8: (GAUGE, lambda row: row.quorum),
        9: (INTEGER, lambda row: first_set(row.quorum_max, -1)),
        10: (GAUGE, lambda row: round(row.fork_delay * 1e6)),
        11: (GAUGE, lambda row: round(row.terminate_delay * 1e6)),
        12: (INTEGER, lambda row: truth(row.full_command)),
        14: (INTEGER, lambda row: truth(values.get(("process", row.name)))),
    })  # fmt: skip

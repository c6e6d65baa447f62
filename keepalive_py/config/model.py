"""The model: the meaning of a configuration as frozen values. Pure.

All values are effective: defaults and inheritance (virtual server, real server, check) are resolved, times
are seconds as floats, weights and ports are integers. `where` fields hold the position of a block and are
not compared, so two models are equal if they mean the same.

Each block's class is in the file of that block, and can be imported from here.

A field made with `keyword` also declares the syntax that sets it; `schema.declarations` has all arguments.

- `Block(cls, head)` reads `{ ... }` into `cls`; `head` parses the words before the brace. With `merged`,
  later blocks add to the first. With `keyed`, the field is a dict by name. With `deferred`, the block is
  finished later, because its meaning depends on lines that follow it.
- Of two duplicates, WARNS takes the second. KEEPS takes the first with a warning, and REFUSED with an error.
- `since="ours"` marks a keyword that keepalived does not have.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import ClassVar

from keepalive_py.config.blocks.access_lists import ALLOW, CLIENT_LINES, DENY, AccessList
from keepalive_py.config.blocks.bfd_instance import BfdInstance, BfdName
from keepalive_py.config.blocks.check import CheckConfig, NetworkCheckConfig
from keepalive_py.config.blocks.global_defs import TOP_LEVEL_GLOBALS, GlobalDefs, Mail, NotifyFifo
from keepalive_py.config.blocks.real_server import RealServer
from keepalive_py.config.blocks.ssl import SslFiles
from keepalive_py.config.blocks.track_file import TrackFile
from keepalive_py.config.blocks.virtual_server import Service, ServiceHead, SorryServer, VirtualServer
from keepalive_py.config.blocks.virtual_server_group import (
    GROUP_LINES,
    LOCAL_LINES,
    GroupMember,
    LocalAddressGroup,
    VirtualServerGroup,
)
from keepalive_py.config.blocks.vrrp.addresses import VirtualAddress
from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.blocks.vrrp.interfaces import GarpGroup, LinkDelay, TrackGroup
from keepalive_py.config.blocks.vrrp.routes import VirtualRoute
from keepalive_py.config.blocks.vrrp.rules import VirtualRule
from keepalive_py.config.blocks.vrrp.script import TrackScript
from keepalive_py.config.blocks.vrrp.sync_group import SyncGroup
from keepalive_py.config.blocks.vrrp.top_level import VRRP_KEYWORDS
from keepalive_py.config.blocks.vrrp.tracking import ProcessTracker
from keepalive_py.config.keywords.forwarding import Forwarding, Tunnel, TunnelChecksum, TunnelType
from keepalive_py.config.keywords.service_flags import SchedulerFlag
from keepalive_py.config.schema.declarations import Keyword, OnDuplicate, keyword
from keepalive_py.config.schema.global_value_types import LvsFlushOnStop, LvsSyncDaemon, LvsTimeouts
from keepalive_py.config.schema.value_types import Block, Script, Word
from keepalive_py.config.side_file import UnmatchedBlock

__all__ = [
    "BfdInstance",
    "CheckConfig",
    "Config",
    "Forwarding",
    "GlobalDefs",
    "GroupMember",
    "LocalAddressGroup",
    "LvsFlushOnStop",
    "LvsSyncDaemon",
    "LvsTimeouts",
    "Mail",
    "NetworkCheckConfig",
    "NotifyFifo",
    "RealServer",
    "SchedulerFlag",
    "Script",
    "SorryServer",
    "SslFiles",
    "TrackFile",
    "Tunnel",
    "TunnelChecksum",
    "TunnelType",
    "VirtualServer",
    "VirtualServerGroup",
]


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """A whole configuration. `files` lists every file that was read, in order."""

    # The parser also accepts these top-level keywords, which no field below declares.
    EXTRA_KEYWORDS: ClassVar[tuple[Keyword, ...]] = (*TOP_LEVEL_GLOBALS, *VRRP_KEYWORDS)

    global_defs: GlobalDefs = keyword(
        "global_defs",
        Block(GlobalDefs, merged=True),
        default=GlobalDefs(),
        doc="Settings of the whole daemon.",
    )
    ssl: SslFiles | None = keyword(
        "SSL",
        Block(SslFiles),
        default=None,
        on_duplicate=OnDuplicate.WARNS,
        doc="Client certificate of SSL_GET checks.",
    )
    groups: Mapping[str, VirtualServerGroup] = keyword(
        "virtual_server_group",
        GROUP_LINES,
        factory=dict,
        on_duplicate=OnDuplicate.KEEPS,
        doc="Addresses and firewall marks that share one virtual_server.",
    )
    local_address_groups: Mapping[str, LocalAddressGroup] = keyword(
        "local_address_group",
        LOCAL_LINES,
        factory=dict,
        on_duplicate=OnDuplicate.REFUSED,
        since="ours",
        doc="Source addresses for the connections of FNAT (FULLNAT) to real servers. If a line names an "
        "interface, the daemon adds the line's addresses to it.",
    )
    allow_lists: Mapping[str, AccessList] = keyword(
        ALLOW,
        CLIENT_LINES,
        factory=dict,
        on_duplicate=OnDuplicate.REFUSED,
        since="ours",
        doc="A list of client addresses. A virtual server that names the list in waddr_group_name serves "
        "only these clients.",
    )
    deny_lists: Mapping[str, AccessList] = keyword(
        DENY,
        CLIENT_LINES,
        factory=dict,
        on_duplicate=OnDuplicate.REFUSED,
        since="ours",
        doc="Clients that are denied by the virtual servers that name this list in daddr_group_name.",
    )
    virtual_servers: tuple[VirtualServer, ...] = keyword(
        "virtual_server",
        Block(VirtualServer, ServiceHead(), deferred=True),
        default=(),
        repeated=True,
        doc="A service of the IPVS table.",
    )
    track_files: Mapping[str, TrackFile] = keyword(
        "track_file",
        Block(TrackFile, Word(), keyed=True),
        factory=dict,
        on_duplicate=OnDuplicate.KEEPS,
        aliases=("vrrp_track_file",),
        doc="A file with a number that changes weights.",
    )
    bfd_instances: Mapping[str, BfdInstance] = keyword(
        "bfd_instance",
        Block(BfdInstance, BfdName(), keyed=True),
        factory=dict,
        on_duplicate=OnDuplicate.REFUSED,
        doc="A BFD session.",
    )
    # The keywords of the VRRP fields are declared in `VRRP_KEYWORDS`.
    vrrp_instances: Mapping[str, VrrpInstance] = field(default_factory=dict)
    vrrp_groups: Mapping[str, SyncGroup] = field(default_factory=dict)
    vrrp_scripts: Mapping[str, TrackScript] = field(default_factory=dict)
    vrrp_processes: Mapping[str, ProcessTracker] = field(default_factory=dict)
    track_groups: Mapping[str, TrackGroup] = field(default_factory=dict)
    static_addresses: tuple[VirtualAddress, ...] = ()
    static_routes: tuple[VirtualRoute, ...] = ()
    static_rules: tuple[VirtualRule, ...] = ()
    garp_groups: tuple[GarpGroup, ...] = ()
    link_delays: tuple[LinkDelay, ...] = ()
    # The top-level blocks that keepalived does not have, by their keyword (see `extensions.py`).
    extensions: Mapping[str, tuple[object, ...]] = field(default_factory=dict)
    # The virtual servers that are left out because they have no real server. Only their address and port,
    # firewall mark or group are set.
    empty_services: tuple[VirtualServer, ...] = field(default=(), compare=False, repr=False)
    # The virtual servers that the side file extends, and those of its blocks that extend none.
    extended_services: frozenset[Service] = field(default=frozenset(), compare=False, repr=False)
    unmatched_blocks: tuple[UnmatchedBlock, ...] = field(default=(), compare=False, repr=False)
    files: tuple[str, ...] = field(default=(), compare=False)
    # A running daemon replaces each pool by its current members. In the resulting model, this is the original
    # model of the files.
    filled_from: Config | None = field(default=None, compare=False, repr=False)

    def members_of(self, vs: VirtualServer) -> tuple[GroupMember, ...]:
        """Return the lines of a virtual server's group, if it has one."""
        return () if vs.group is None else self.groups[vs.group].members

    def has_python_checks(self) -> bool:
        if self.filled_from is not None and self.filled_from.has_python_checks():
            return True
        is_tracked = any(check.IN_WORKER for check in self.tracked_checks())
        return is_tracked or any(vs.has_python_checks for vs in self.virtual_servers)

    def tracked_checks(self) -> list[NetworkCheckConfig]:
        return [check for script in self.vrrp_scripts.values() for check in script.checks]

    def all_checks(self) -> Iterator[CheckConfig]:
        """Yield the checks of real servers and of VRRP trackers. The checks of the original model are
        included, because a pool that is empty now will give them to its future members. So a check may be
        yielded twice."""
        if self.filled_from is not None:
            yield from self.filled_from.all_checks()
        yield from (check for vs in self.virtual_servers for rs in vs.real_servers for check in rs.checks)
        yield from self.tracked_checks()

"""The extension block `session_replication { }`: connections survive the failure of their node. Pure.

```
session_replication {
    member 10.2.0.1                              # all nodes, in any order
    member 10.2.0.2
    member 10.2.0.3
    local_range 10.200.0.0/16                    # the local addresses of all nodes
    certificate /etc/keepalive_py/cluster.pem    # the same files on each node
    key /etc/keepalive_py/cluster.key
}
```

The block can be the same on each node: a node finds itself by its own address. With a `cluster` block,
`member_network 10.2.0.0/24` replaces the members.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from keepalive_py.config.blocks.bgp_announcer import Network, PrefixKind
from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.schema.declarations import Draft, keyword
from keepalive_py.config.schema.value_types import HostFile, Integer, IpAddress, Seconds
from keepalive_py.net import Address

__all__ = ["LOCAL_INTERFACE", "SessionReplication", "session_replication_of"]

PORT: Final = 4784
# The routes to the local addresses (FULLNAT) lead to this interface. It is up while this node can take the
# answers of real servers.
LOCAL_INTERFACE: Final = "kalocal"


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionReplication:
    """Copy the connections of NAT and FULLNAT services to other nodes of the cluster."""

    members: tuple[Address, ...] = keyword(
        "member",
        IpAddress(),
        repeated=True,
        default=(),
        doc="Address of a node of the cluster, this one included.",
    )
    member_network: Network | None = keyword(
        "member_network",
        PrefixKind(),
        default=None,
        doc="Network in which each node has an address. With a `cluster` block, the nodes find each other "
        "through etcd, so this keyword replaces the `member` lines.",
    )
    port: int = keyword("port", Integer(1, 65535), default=PORT, doc="TCP port on which each node listens.")
    local_ranges: tuple[Network, ...] = keyword(
        "local_range",
        PrefixKind(),
        repeated=True,
        default=(),
        doc="Prefix that contains the local addresses (FULLNAT) of all nodes.",
    )
    certificate: str = keyword(
        "certificate",
        HostFile(),
        default="",
        doc="File with the certificate (PEM) of this node.",
    )
    key: str = keyword("key", HostFile(), default="", doc="File with the private key (PEM) of this node.")
    authority: str = keyword(
        "ca",
        HostFile(),
        default="",
        doc="File with the certificates (PEM) that sign those of the nodes. By default `certificate`, which "
        "is right if all nodes have the same one.",
    )
    copy_after: float = keyword(
        "copy_after",
        Seconds(0, 3600),
        default=0.25,
        unit="s",
        doc="Copy only connections that last longer than this. Most connections end earlier and need no "
        "copy. Younger connections are lost if their node fails.",
    )
    start_timeout: float = keyword(
        "start_timeout",
        Seconds(0, 600),
        default=10.0,
        unit="s",
        doc="Maximum time to wait for copies at start, before virtual addresses are announced.",
    )
    where: Span | None = field(default=None, compare=False)

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        """Validate the block. The parser calls this at the block's end, with the values by field name."""
        values = draft.values
        missing = [name for name in ("certificate", "key") if not values.get(name)]
        member_count = len(values.get("members", ()))
        # `member_network` is ignored if there is a `member` line, so it cannot make up for a second member.
        uses_network = member_count == 0 and values.get("member_network")
        if member_count < 2 and not uses_network:
            draft.refuse("no-members", "session_replication needs two or more members: it is left out")
        elif missing:
            draft.refuse("no-file", f"session_replication has no {' and no '.join(missing)}: it is left out")


def session_replication_of(extensions: Mapping[str, tuple[object, ...]]) -> SessionReplication | None:
    """Return the block of a configuration, if it has one."""
    for block in extensions.get("session_replication", ()):
        if isinstance(block, SessionReplication):
            return block
    return None

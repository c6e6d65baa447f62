"""The keywords for backup servers. Their names follow a proposal to keepalived (pull request 2703). Pure."""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Final

from keepalive_py.config.blocks.dns_pool import DnsPool
from keepalive_py.config.blocks.real_server import RealServer, ServerHead
from keepalive_py.config.schema.declarations import Draft, OnDuplicate, extra_keyword, keyword
from keepalive_py.config.schema.value_types import Block, Integer, Script, ScriptLine

__all__ = ["BACKUP_SERVER", "FailoverKeywords", "check_failover"]

BACKUP_SERVER: Final = extra_keyword(
    "backup_real_server",
    Block(RealServer, ServerHead(), deferred=True),
    into="backup_servers",
    repeated=True,
    since="ours",
    doc="A standby server with health checks, which gets clients when the real servers are out of service; "
    "see failover_threshold. The block has the keywords of real_server.",
)


@dataclass(frozen=True, kw_only=True)
class FailoverKeywords:
    """The keywords of a virtual server that control its backup servers."""

    __slots__ = ()

    failover_threshold: int = keyword(
        "failover_threshold",
        Integer(1, 100),
        default=100,
        since="ours",
        doc="Percentage of the real servers that must be out of service before the backup servers "
        "replace them.",
    )
    failover_up: Script | None = keyword(
        "failover_up",
        ScriptLine(lists=True),
        default=None,
        on_duplicate=OnDuplicate.REFUSED,
        since="ours",
        doc="Script to run when the backup servers begin to serve.",
    )
    failover_down: Script | None = keyword(
        "failover_down",
        ScriptLine(lists=True),
        default=None,
        on_duplicate=OnDuplicate.REFUSED,
        since="ours",
        doc="Script to run when the backup servers cease to serve.",
    )


def check_failover(draft: Draft) -> None:
    """Report keywords that lack a backup server, and a backup that is also the sorry server."""
    values = draft.values
    backups = [server.endpoint for server in values["real_servers"] if server.is_backup]
    # A pool from SRV records can supply backup servers later, so the keywords are not useless then.
    has_srv = any(isinstance(rs, DnsPool) and rs.has_srv_records for rs in values["real_servers"])
    for name in (field.name for field in fields(FailoverKeywords)):
        if name in draft.written and not backups and not has_srv:
            draft.warn(
                "no-backup", f"`{name}` has no effect", "add a backup_real_server", field=name, loses=False
            )
    sorry = values["sorry_server"]
    if sorry is not None and sorry.endpoint in backups:
        summary = f"{sorry.endpoint} is a backup_real_server: the sorry server is left out"
        draft.report("duplicate", summary, "remove one of the two", field="sorry_endpoint")
        values["sorry_server"] = None

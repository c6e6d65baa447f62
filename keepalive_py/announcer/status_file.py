"""The last status of the announcer, for commands that work without the daemon, and for the next daemon."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from keepalive_py.announcer.new_services import NewServices
from keepalive_py.system.stored import Format, Json, renamed, typed


def _rename_fields(status: Json) -> Json:
    """Convert a status of format 1 to format 2."""
    for vip in status.get("vips", {}).values():
        if vip["state"] == "held":
            vip["state"] = "not_announced"
    for name, drain in status.get("drains", {}).items():
        status["drains"][name] = renamed(drain, since="created_at", until="expires_at")
    return dict(renamed(status, written="written_at", disagreements="export_mismatches"))


STATUS_FILE: Final = Format("status.json", 2, {1: _rename_fields})


@dataclass(frozen=True, slots=True)
class Stop:
    """A stop that has left addresses announced, with what `left_addresses` needs to lower their routes."""

    stopped_at: float  # tells one stop from the next
    interface: str
    drain_interface: str  # "" if the routing daemon cannot lower routes
    delete_before_add: bool


def parse_stop(status: Json) -> Stop | None:
    stop = status.get("stop")
    if stop is None:
        return None
    return Stop(
        stop["stopped_at"],
        typed(stop["interface"], str),
        typed(stop["drain_interface"], str),
        typed(stop["delete_before_add"], bool),
    )


def parse_history(status: Json) -> tuple[NewServices, set[str]]:
    """Return what a daemon cannot observe at its start: the services that have not worked yet, and the names
    of the sessions that have carried the node's routes."""
    sessions = status.get("sessions", {})
    used = {name for name, session in sessions.items() if session.get("carries_routes")}
    return NewServices(status.get("new_services", {})), used

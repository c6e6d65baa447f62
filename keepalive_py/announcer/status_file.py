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
class LeftRoutes:
    """What is to become of the routes if the daemon ends and leaves its table (`left_addresses`).

    Each status has it, because a crash writes nothing.
    """

    interface: str = ""
    drain_interface: str = ""  # "" if the routes have to be withdrawn, and not lowered
    delete_before_add: bool = False
    keeps: bool = False  # after an orderly stop, they stay as they are
    pid: int = 0
    has_stopped: bool = False


def stop_record(routes: LeftRoutes, stopped_at: float) -> Json:
    """Return the field `stop`, which marks a stop after which the routes must give way."""
    names = ("interface", "drain_interface", "delete_before_add")
    return {"stopped_at": stopped_at, **{name: getattr(routes, name) for name in names}}


def parse_left_routes(status: Json) -> LeftRoutes:
    """A status of 0.11.0 has no `on_end`. It names the interfaces only in `stop`."""
    saved = status.get("on_end") or status.get("stop") or {}
    has_stopped = not status.get("running", True)
    return LeftRoutes(
        typed(saved.get("interface", ""), str),
        typed(saved.get("drain_interface", ""), str),
        typed(saved.get("delete_before_add", False), bool),
        keeps="stop" not in status if has_stopped else typed(saved.get("keeps", False), bool),
        pid=typed(saved.get("pid", 0), int),
        has_stopped=has_stopped,
    )


def parse_history(status: Json) -> tuple[NewServices, set[str]]:
    """Return what a daemon cannot observe at its start: the services that have not worked yet, and the names
    of the sessions that have carried the node's routes."""
    sessions = status.get("sessions", {})
    used = {name for name, session in sessions.items() if session.get("carries_routes")}
    return NewServices(status.get("new_services", {})), used

"""Tell from the list of overrides whether a drain has taken effect."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from keepalive_py.client.formats import pluralize
from keepalive_py.client.override_lines import limited, override_target
from keepalive_py.errors import KeepaliveError
from keepalive_py.net import parse_address

POLL_INTERVAL: Final = 0.5  # seconds
FLOW_MOVE_TIME: Final = (
    5.0  # seconds in which the nodes move the UDP flows that are left at the end of a wait
)
# The states in which a virtual address still has a route to this node.
ANNOUNCED_STATES: Final = ("announced", "last_resort", "draining")
NOT_VERIFIED: Final = "withdrawn on this node, not verified"
Row = dict[str, Any]


class Progress(NamedTuple):
    """What remains of a drain."""

    is_complete: bool
    text: str


def time_to_wait(seconds: float, created: Sequence[Row]) -> float:
    """Return how long to poll. If the end of the wait moves UDP flows, their move still counts."""
    return seconds + FLOW_MOVE_TIME if any(drain.get("flows_until") for drain in created) else seconds


def progress_of(listing: Row, target: Row, created: Sequence[Row]) -> Progress:
    """Return what remains: the connections of a server, or the announcements of an address or of the node.

    Raises KeepaliveError if the drain has ended, or if its clients come through another node.
    """
    if target["server"]:
        return _progress_of_servers(listing, created, is_local=bool(target.get("local")))
    # The drain of the whole node is listed with the address "".
    vip = "" if target["node"] else str(parse_address(target["vip"]))
    drains = [drain for drain in listing["addresses"] if drain["vip"] == vip]
    if not drains:
        raise KeepaliveError(f"{vip or 'the node'} is no longer drained")
    return _progress_of_addresses(drains[0])


def _progress_of_servers(listing: Row, created: Sequence[Row], *, is_local: bool) -> Progress:
    rows = listing["overrides"]
    present: dict[tuple[str, str], list[Row]] = {}
    for row in rows:
        if row["action"] == "drain":
            present.setdefault((row["service"], row["server"]), []).append(row)
    counts: dict[object, int] = {}
    cut = 0
    for drain in created:
        # A drain of this node alone tells nothing of the other nodes, so it cannot stand for the cluster's.
        found = present.get((drain["service"], drain["server"]), ())
        found = [each for each in found if each.get("cluster") or not drain.get("cluster")]
        if not found:
            raise KeepaliveError(f"{override_target(drain)} is no longer drained")
        row = next((each for each in found if each.get("created_at") == drain.get("created_at")), found[-1])
        if row.get("mastered_elsewhere") and not is_local:
            raise KeepaliveError(
                f"{override_target(drain)} is drained on this node, but its clients come through the master "
                f"of vrrp_instance {', '.join(row['mastered_elsewhere'])}\n"
                "  hint: without etcd, run the command on each node, with --local"
            )
        cut += row.get("flows_cut", 0)
        remaining = row["remaining"]
        if remaining is None:
            return Progress(False, f"connections left: unknown ({row['obstacle']})")
        # Each address of a name has the count of the whole name.
        counts[row["given_as"] if row.get("by_name") else row["service"], row["server"]] = remaining
    count = sum(counts.values())
    where = " on this node" if any(drain.get("cluster") for drain in created) else ""
    if not count:
        moved = f", after cutting {pluralize(cut, 'UDP flow')}{where}" if cut else ""
        return Progress(True, f"no connections left{moved}")
    return Progress(False, f"{pluralize(count, 'connection')} left{where}")


def _progress_of_addresses(drain: Row) -> Progress:
    # An address remains while this node announces it, and then while the routing daemon still exports it or
    # has not been asked yet ("pending"), or does not answer.
    exports = drain.get("exports", {})
    announced = []
    for address, state in drain["states"].items():
        export = exports.get(address, {})
        may_be_exported = export.get("state") in ("pending", "exported") or export.get("is_unanswered")
        if state in ANNOUNCED_STATES or may_be_exported:
            evidence = export.get("evidence")
            announced.append(f"{address} ({evidence})" if evidence else address)
    if announced:
        return Progress(False, f"still announced: {', '.join(announced)}")
    unverified = {export["evidence"] for export in exports.values() if export["state"] == "not_verified"}
    if unverified:
        return Progress(True, f"{NOT_VERIFIED}: {'; '.join(sorted(unverified))}")
    return Progress(True, "no longer announced")


def return_progress(listing: Row) -> tuple[Progress, list[str]]:
    """Return what `undrain --wait` still waits for, and lines about what it leaves out."""
    awaited, notes = listing["returning"]["awaited"], listing["returning"]["notes"]
    lines = list(
        limited([note if note.startswith("not verified") else f"not awaited: {note}" for note in notes])
    )
    if awaited:
        return Progress(False, f"waiting: {'; '.join(limited(awaited))}"), lines
    return Progress(True, "no further check is awaited" if notes else "the checks have passed"), lines

"""Say in a few words why a server is not simply up, from its row in the API."""

from __future__ import annotations

from typing import Any

from keepalive_py.client.override_lines import override_author

__all__ = ["check_result", "idle_reason", "recovery_progress", "state_reason"]

Row = dict[str, Any]

# Why a server in one of these states gets no new connections.
REASONS = {
    "waiting": "the sorry server is in use, or the result of a check is awaited",
    "closed": "its service is closed, because denied clients cannot be kept out",
    "leaving": "it has left its source, and its connections go on",
}
# For a server that its source, such as DNS, has dropped, and that the daemon retains for now. Its
# `departure` is "standing_in", and later "draining" or "ended". That of any other server is None.
RETAINED_REASON = "its source does not list it, and it serves until enough listed servers are up"


def state_reason(server: Row) -> str:
    """Explain in a few words why a server is not simply up; "" if it is."""
    if not server["alive"] and server["state"] != "leaving":
        return failed_check(server)
    if server["suppressed"]:
        return f"flapping: penalty {server['penalty']:.1f}"
    if override := server["override"]:
        weight = f"weight {override['weight']} " if override["action"] == "weight" else ""
        return weight + override_author(override)
    if server["state"] == "waiting" and server.get("awaits_dns"):
        return "DNS has not replied since the start"
    if reason := idle_reason(server):
        return reason
    if server["slow_start_percent"] < 100:
        return f"slow start, {server['slow_start_percent']} %"
    zero = server["effective_weight"] == 0 and server["configured_weight"] > 0
    return "its checks set weight 0" if zero else ""


def idle_reason(server: Row) -> str:
    """Explain why a healthy server without an override gets no connections; "" if it does."""
    if server["state"] == "ejected":
        return f"its clients fail: {server['clients']['ejection']['text']}"
    if server["state"] == "standby":
        return "a backup server" if server["backup"] else "the backup servers are in use"
    if server.get("departure") == "standing_in" and server["state"] == "up":
        return RETAINED_REASON
    return REASONS.get(server["state"], "")


def failed_check(server: Row) -> str:
    """Describe the first check that is down."""
    for check in server["checks"]:
        if check["up"]:
            continue
        last = check["last"]
        if last is not None and last["result"] == "failed":
            return f"{check['kind']} {result_reason(last)}"
        return f"{check['kind']} {recovery_progress(check) or check_result(last)}"
    # No check is down. But with `alpha` a check must pass first, so one that cannot run keeps the server
    # down.
    return "a check cannot run on this host (alpha)"


def recovery_progress(check: Row) -> str:
    """Describe a check that passes again, but not yet often enough; "" for others."""
    last = check["last"]
    if check["up"] or last is None or last["result"] != "passed":
        return ""
    return f"passed {check['successes']} of {check['rise']} times in a row"


def result_reason(last: Row) -> str:
    """Return `refused: Connection refused`; of a check that passed only the detail."""
    return ": ".join(str(last[name]) for name in ("reason", "detail") if last.get(name))


def check_result(last: Row | None) -> str:
    """Return `failed, refused: Connection refused`."""
    if last is None:
        return "not yet run"
    return ", ".join(part for part in (str(last["result"]), result_reason(last)) if part)

"""Turn rows of the daemon's API into short texts for `status`, `services`, `servers` and `why`.

A function that returns a pair returns (colour, text).
"""

from __future__ import annotations

import time
from collections import Counter
from typing import Any

from keepalive_py.client.override_lines import (
    OVERRIDE_STATES,
    override_author,
)

Row = dict[str, Any]


# The colour and the word for the states that the daemon gives a server. All others are yellow. "kept" is a
# server that is down but stays in the pool; "suppressed" is one that is out because it flaps.
STATES = {"up": ("green", "up"), "standby": ("green", "standby"), "suppressed": ("yellow", "damped")}
STATES |= {state: ("red", state) for state in ("down", "kept", "ejected", "closed")}
# Why a server in one of these states gets no new connections.
REASONS = {
    "waiting": "the sorry server is in use, or the result of a check is awaited",
    "closed": "its service is closed, because denied clients cannot be kept out",
    "leaving": "it has left its source, and its connections go on",
}
# For a server that its source, such as DNS, has dropped, and that the daemon retains for now. Its
# `departure` is "standing_in", and later "draining" or "ended". That of any other server is None.
RETAINED_REASON = "its source does not list it, and it serves until enough listed servers are up"


def service_address(service: Row) -> str:
    """Return an address as operators write it: `TCP 192.0.2.1:80`."""
    if "address" in service:
        address = f"[{service['address']}]" if ":" in service["address"] else service["address"]
        return f"{service['protocol']} {address}:{service['port']}"
    if "fwmark" in service:
        family = " IPv6" if service["service"].endswith(" IPv6") else ""  # if IPv4 has the same mark
        return f"fwmark {service['fwmark']}{family}"
    return f"group {service['group']} ({', '.join(service['members'])})"


def service_state(service: Row) -> tuple[str, str]:
    """Return the state of a service. The first case that applies decides; the most serious come first."""
    if service["suspended"]:
        return "grey", "suspended"
    if uses_backups(service):
        text = "backup servers in use" if service["quorum_up"] else "backup servers in use, no quorum"
        return "yellow", text
    sorry = service.get("sorry_server")
    uses_sorry_server = bool(sorry and sorry["in_use"])
    if not service["quorum_up"]:
        return "red", "no quorum, sorry server in use" if uses_sorry_server else "no quorum"
    kept = service["guards"]["kept_despite_failure"]
    leaving = sum(server.get("state") == "leaving" for server in service["real_servers"])
    servers = [server for server in service["real_servers"] if server.get("state") != "leaving"]
    alive = sum(server["alive"] for server in servers)
    total = len(servers)
    overrides = Counter(
        OVERRIDE_STATES[server["override"]["action"]] for server in servers if server["override"]
    )
    ejected = sum(server.get("state") == "ejected" for server in servers)
    counts = {"kept although down": kept, "ejected": ejected, "leaving": leaving, **overrides}
    details = "".join(f", {count} {state}" for state, count in counts.items() if count)
    if uses_sorry_server:
        return "red", f"sorry server in use, {alive} of {total} servers up{details}"
    if servers and not any(server["effective_weight"] for server in servers):
        return "red", f"no server gets connections, {alive} of {total} servers up{details}"
    is_healthy = alive == total and not overrides and not ejected
    return ("green" if is_healthy else "yellow"), f"up, {alive} of {total} servers{details}"


def uses_backups(service: Row) -> bool:
    """Tell whether backup servers get connections. `tier` says which servers do: primary, backup or both."""
    # `served` says that some server gets new connections.
    return service.get("tier") in ("backup", "both") and bool(service["served"])


def server_state(server: Row) -> tuple[str, str]:
    """Return the state of a server as it is shown, which refines the daemon's state.

    A server that is up shows its override, that it is only retained (its source has dropped it), or its slow
    start. A drained or disabled server whose checks fail is shown as down.
    """
    state = server["state"]
    if state == "up" and server["override"] is not None:
        return "yellow", OVERRIDE_STATES[server["override"]["action"]]
    if state == "up" and server.get("departure"):
        return "yellow", "retained"
    if state == "up" and server["slow_start_percent"] < 100:
        return "yellow", "starting"
    if state in ("drained", "disabled") and not server["alive"]:
        return STATES["down"]
    return STATES.get(state, ("yellow", state))


def state_age(server: Row) -> float:
    """Return how many seconds ago the server came to the state of `server_state`."""
    if server["override"] is not None and server_state(server)[1] in OVERRIDE_STATES.values():
        return max(0.0, time.time() - float(server["override"]["created_at"]))
    if server["state"] == "ejected":
        return max(0.0, time.time() - float(server["clients"]["ejection"]["ejected_at"]))
    age: float = server["age_seconds"]
    return age


def state_reason(server: Row) -> str:
    """Explain in a few words why a server is not simply up; "" if it is."""
    if not server["alive"] and server["state"] != "leaving":
        return failed_check(server)
    if server["suppressed"]:
        return f"flapping: penalty {server['penalty']:.1f}"
    if server["override"] is not None:
        return override_author(server["override"])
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

"""Turn rows of the daemon's API into short texts for `status`, `services`, `servers` and `why`.

A function that returns a pair returns (colour, text).
"""

from __future__ import annotations

from collections import Counter
from typing import Any

from keepalive_py.client.override_lines import (
    OVERRIDE_STATES,
)
from keepalive_py.system import clocks

Row = dict[str, Any]

# The colours of the states of a server. All others are yellow.
COLOURS = {"up": "green", "standby": "green"} | dict.fromkeys(("down", "kept", "ejected", "closed"), "red")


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
    """Return the colour and the state of a server. One that is taken out shows as down if its checks fail."""
    state = server["state"]
    if state in ("drained", "disabled") and not server["alive"]:
        state = "down"
    return COLOURS.get(state, "yellow"), state


def state_age(server: Row) -> float:
    """Return how many seconds ago the server came to the state of `server_state`."""
    if server["override"] is not None and server_state(server)[1] in ("drained", "disabled"):
        return max(0.0, clocks.now() - float(server["override"]["created_at"]))
    if server["state"] == "ejected":
        return max(0.0, clocks.now() - float(server["clients"]["ejection"]["ejected_at"]))
    age: float = server["age_seconds"]
    return age

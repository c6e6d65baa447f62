"""Turn the daemon's replies about overrides into lines, for the commands and the library."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping
from typing import Any, Final

from keepalive_py.client.api import default_socket
from keepalive_py.client.formats import format_duration
from keepalive_py.system import clocks

MAX_LINES: Final = 10  # of one kind
OVERRIDE_STATES: Final = {"drain": "drained", "disable": "disabled", "weight": "weight set"}
NOT_WAITED: Final = "not verified: clients may still arrive here; --wait waits for the withdrawal"

Row = dict[str, Any]


def result_lines(reply: Row) -> Iterator[str]:
    """Describe the reply to a new override.

    `overrides` are those of servers, `addresses` the drains of a virtual address or of the node.
    """
    for override in (*reply.get("overrides", ()), *reply.get("addresses", ())):
        scope = ""
        if override.get("service") == "":
            scope += " in all its virtual servers"
        if override.get("cluster"):
            scope += " on all nodes"
        time_left = seconds_left(override)
        ending = "until the override is removed" if time_left is None else f"for {format_duration(time_left)}"
        yield f"{override_target(override)}{scope}: {override_action(override)}, {ending}"
    yield from replaced_lines(reply)
    yield from prevailing_lines(reply)
    if not reply.get("persisted", True):
        yield "not saved, it ends with a restart: --state-directory is missing or not writable, see the log"
    yield from no_effect_lines(reply)
    yield from idle_lines(reply)


def deletion_lines(reply: Row) -> Iterator[str]:
    """Describe the reply to a deletion."""
    is_still_drained = bool(still_drained(reply))
    if not reply["deleted"]:
        yield "nothing to end"
    remaining_actions = {other["action"] for other in (*still_drained(reply), *still_disabled(reply))}
    for override in reply["deleted"]:
        if (action := override["action"]) in remaining_actions and not override.get("only_on"):
            yield f"{override_target(override)}: the {action} {override_author(override)} has ended"
        else:
            yield f"{override_target(override)}: no longer {override_action(override)}"
    yield from prevailing_lines(reply)
    if not reply.get("persisted", True):
        yield "not saved, a restart restores the override: the state directory is not writable, see the log"
    yield from no_effect_lines(reply)
    yield from idle_lines(reply)
    if (
        reply["deleted"]
        and not is_still_drained
        and not any(override.get("server") for override in reply["deleted"])
    ):
        yield "not verified: VRRP or BGP decides when clients return; `keepalive-ctl status` shows that"


def no_effect_lines(reply: Mapping[str, Any]) -> Iterator[str]:
    """Say where a stored change has not arrived."""
    if not reply.get("applied", True):
        yield "not applied to IPVS yet, see the log of the daemon"
    if nodes := reply.get("nodes_not_reached"):
        yield f"not applied on {', '.join(nodes)} yet: a node gets the change when it follows etcd again"


def idle_lines(reply: Row) -> Iterator[str]:
    """Name the servers that get no clients for another cause than an override."""
    yield from limited(
        [
            f"but {row['server']} of {row['service']} gets no clients yet: it is {row['state']}"
            for row in reply.get("idle", ())
        ]
    )


def limited(lines: list[str]) -> Iterator[str]:
    yield from lines[:MAX_LINES]
    if len(lines) > MAX_LINES:
        yield f"and {len(lines) - MAX_LINES} more"


def replaced_lines(reply: Row) -> Iterator[str]:
    """Name the replaced overrides, unless the same author has given the same reason again."""
    created = (*reply.get("overrides", ()), *reply.get("addresses", ()))
    authors = set(map(override_author, created))
    others = [other for other in reply.get("replaced", ()) if override_author(other) not in authors]
    yield from limited([f"this replaces: {summary(other)}" for other in others])


def prevailing_lines(reply: Mapping[str, Any]) -> Iterator[str]:
    """Name the other overrides that still apply after the change."""
    yield from limited([f"but this still holds: {summary(other)}" for other in other_overrides(reply)])


def other_overrides(reply: Mapping[str, Any]) -> list[Row]:
    """Return the overrides that a change has left, each once.

    `kept` are those of the same target that a deletion has left. `prevailing` are in force on its servers or
    addresses, and `still_drained` are the drains that keep it out. `elsewhere` are those that only another
    node has.
    """
    fields = ("prevailing", "kept", "still_drained", "elsewhere")
    others = (other for field in fields for other in reply.get(field, ()))
    return list({summary(other): other for other in others}.values())


def still_drained(reply: Mapping[str, Any]) -> list[Row]:
    """Return the drains that keep the target of a deletion out."""
    drains = reply.get("still_drained", ())
    return [drain for drain in drains if drain["action"] == "drain"]


def still_disabled(reply: Mapping[str, Any]) -> list[Row]:
    """Return the disables that a deletion has left in force."""
    disables = reply.get("still_disabled", ())
    return [disable for disable in disables if disable["action"] == "disable"]


def named_socket(arguments: Mapping[str, Any]) -> str:
    """Return the --control of a command's arguments, or "" if a further command would find it by default."""
    control: str = arguments.get("control", "")
    return "" if control == default_socket() else control


def summary(override: Row) -> str:
    return f"{override_target(override)}: {override_action(override)}, {override_author(override)}"


def reach_lines(reply: Row, command: str, arguments: Mapping[str, Any]) -> Iterator[str]:
    """Warn that the change applies only to this node, and print the command for the other nodes.

    `arguments` has the command's arguments. `peers_not_reached` in the reply names the features, such as
    VRRP, through which other nodes may get this node's clients. There is no warning for --local and --node,
    which ask for a local change.
    """
    features = reply.get("peers_not_reached")
    if not features or arguments["local"] or arguments.get("node"):
        return
    if not arguments["server"]:
        yield "this holds on this node alone, so its peers may serve the address"
        return
    yield f"this holds on this node alone: without etcd it does not reach its peers ({', '.join(features)})"
    yield f"run on each of the other nodes: {command_line(command, arguments)}"


def command_line(command: str, arguments: Mapping[str, Any]) -> str:
    words = ["keepalive-ctl", command, *arguments["server"].split(",")]
    if command == "weight":
        words.append(str(arguments["weight"]))
    for option, name in (
        ("--service", "service"),
        ("--for", "seconds"),
        ("--reason", "reason"),
        ("--wait", "wait"),
    ):
        if value := arguments.get(name):
            words += [option, value if isinstance(value, str) else f"{value:.0f}s"]
    if arguments.get("force"):
        words.append("--force")
    if command == "drain" and arguments.get("wait"):  # a backup cannot wait for the connections of the master
        words.append("--local")
    return shlex.join(words)


def override_author(override: Row) -> str:
    """Return `by root: new kernel`."""
    return f"by {override['by'] or 'unknown'}" + (f": {override['reason']}" if override["reason"] else "")


def override_target(override: Row) -> str:
    """Return `10.0.0.5:80 of [192.0.2.1]:tcp:80`, an address, or `the node`."""
    name = override.get("server") or ("the node" if override.get("node") else override["vip"])
    where = f" on {override['only_on']}" if override.get("only_on") else ""
    return f"{name} of {override['service']}{where}" if override.get("service") else f"{name}{where}"


def override_action(override: Row) -> str:
    if override["action"] == "weight":
        return f"weight {override['weight']}"
    return OVERRIDE_STATES[override["action"]]


def seconds_left(override: Row) -> float | None:
    """Return the time until the override ends, None if it has no end."""
    return max(0.0, override["expires_at"] - clocks.now()) if override["expires_at"] else None

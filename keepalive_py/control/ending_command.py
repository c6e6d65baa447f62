"""The commands that end overrides, for the hints of the daemon, the commands and the library."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

__all__ = ["STILL_OUT", "ending_command", "ending_commands", "missing_text"]

STILL_OUT: Final = "still-out"  # the code of the error whose field `rest` has the overrides to end


def ending_commands(overrides: Iterable[Mapping[str, Any]], control: str = "") -> list[str]:
    """Return the commands that end these overrides, in an order in which none ends more than these.

    A plain command also ends what is narrower, and `enable` ends a weight only when nothing else is left.
    """

    def rank(override: Mapping[str, Any]) -> tuple[bool, bool, bool, int, bool]:
        action = override["action"]
        is_broad = not override.get("service")
        server_length = -len(override.get("server", ""))  # with a port it is longer
        return not override["reason"], action == "weight", is_broad, server_length, action == "disable"

    # The same plain `enable` is needed twice for a disable and a weight.
    commands = (
        (ending_command(override, control), override["action"] == "weight" and not override["reason"])
        for override in sorted(overrides, key=rank)
    )
    return [command for command, _ in dict.fromkeys(commands)]


def ending_command(override: Mapping[str, Any], control: str = "") -> str:
    """Return the command for an override as the API shows it. `control` is the socket, unless it is the
    default."""
    words = ["keepalive-ctl", "undrain" if override["action"] == "drain" else "enable"]
    if override.get("server"):
        words.append(override["server"])
    else:
        words += ["--node"] if override["node"] else ["--vip", override["vip"]]
    for option, value in (
        ("--service", override["given_as"] if override.get("by_name") else override.get("service")),
        ("--reason", override["reason"]),
        ("--control", control),
    ):
        if value:
            # The parser would take a separate word that begins with a dash for an option.
            words += [f"{option}={value}"] if value.startswith("-") else [option, value]
    return shlex.join(words)


def missing_text(nodes: Sequence[str]) -> str:
    """Say that these nodes keep a command from succeeding, and what ends that."""
    commands = "; ".join(shlex.join(["keepalive-ctl", "cluster", "forget", node]) for node in nodes)
    verb = "is" if len(nodes) == 1 else "are"
    return (
        f"{', '.join(nodes)} {verb} missing, and may still forward; for a node that is off, run: {commands}"
    )

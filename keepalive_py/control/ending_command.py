"""The command that ends an override, for the hints of the daemon, the commands and the library."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from typing import Any

__all__ = ["ending_command"]


def ending_command(override: Mapping[str, Any], control: str = "") -> str:
    """Return the command for an override as the API shows it. `control` is the socket, unless it is the
    default."""
    words = ["keepalive-ctl", "enable" if override["action"] == "disable" else "undrain"]
    if override.get("server"):
        words.append(override["server"])
    else:
        words += ["--node"] if override["node"] else ["--vip", override["vip"]]
    for option, value in (
        ("--service", override.get("service")),
        ("--reason", override["reason"]),
        ("--control", control),
    ):
        if value:
            # The parser would take a separate word that begins with a dash for an option.
            words += [f"{option}={value}"] if value.startswith("-") else [option, value]
    return shlex.join(words)

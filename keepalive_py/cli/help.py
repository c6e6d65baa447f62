"""The commands of `keepalive-ctl --help`, by task."""

from __future__ import annotations

import argparse
from typing import Final

__all__ = ["TASKS", "TaskFormatter"]

# The headings of the help, each with its commands in order. A command that is missing here is not listed.
TASKS: Final = {
    "Every day": ("status", "servers", "why", "drain", "undrain", "reload", "doctor"),
    "Look closer": (
        "services", "checks", "events", "vrrp", "table", "sessions", "local-addresses", "dashboard",
    ),
    "Change servers and configuration": ("weight", "disable", "enable", "overrides", "config"),
    "Run a cluster": ("cluster", "announcer", "render", "ecmp"),
    "On a real server": ("register", "toa"),
    "Install, try and remove": ("version", "takeover", "token", "completion", "lab", "clean-up"),
}  # fmt: skip


class TaskFormatter(argparse.HelpFormatter):
    """Lists the subcommands under the headings of TASKS, by overriding a private method of argparse."""

    def _format_action(self, action: argparse.Action) -> str:
        if not isinstance(action, argparse._SubParsersAction):
            return super()._format_action(action)
        lines = {
            command.dest: self._format_action(command) for command in self._iter_indented_subactions(action)
        }
        groups = {task: "".join(lines.get(name, "") for name in names) for task, names in TASKS.items()}
        return "\n".join(f"  {task}:\n{text}" for task, text in groups.items() if text)

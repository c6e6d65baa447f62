"""The commands of `keepalive-ctl --help`, by task."""

from __future__ import annotations

import argparse
from typing import Final

__all__ = ["SUMMARIES", "TASKS", "TaskFormatter"]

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
# They stand here, so that the help needs no import of the commands.
SUMMARIES: Final = {
    "status": "show the state of the daemon and what is wrong",
    "servers": "list real servers and their state",
    "why": "explain the state of a real server: its checks and latest events",
    "drain": "stop new connections to a real server, a virtual address or the node",
    "undrain": "end the drain of a real server, a virtual address or the node",
    "reload": "reload the configuration and report the result",
    "doctor": "find out why clients do not get through, and how to fix it",
    "services": "list virtual servers and their state",
    "checks": (
        "list health checks and their last results; `checks run` runs them now, `checks try` from a file"
    ),
    "events": "list recent events with their reasons; -f prints new ones",
    "vrrp": "list VRRP instances with state, master and reason",
    "table": "show the services and servers in the kernel, with local addresses",
    "sessions": "list connections: client, virtual server, local address, real server",
    "local-addresses": "show how many ports the local addresses of FULLNAT use",
    "dashboard": "serve the web page on a port of loopback",
    "weight": "set the weight of a real server",
    "disable": "remove a real server from its pools, and end its connections",
    "enable": "end the drain and the `disable` of a real server, or else its weight",
    "overrides": "list overrides and the connections that remain",
    "config": "check, compare, edit, explain and apply configurations",
    "cluster": "show and change all nodes of a cluster",
    "announcer": "show and withdraw announced virtual addresses, feed routing daemons",
    "render": "print the configuration of a routing daemon, for a node or a switch",
    "ecmp": "calculate the share of each node of an ECMP route",
    "register": "add a real server to a pool of a cluster while the command runs",
    "toa": "load and test the program or module that gives a real server the client's address",
    "version": "show the installed version and that of the running daemon",
    "takeover": "replace a running keepalived by keepalive-py without an interruption",
    "token": "create a token for the API on TCP, and print its line for the tokens file",
    "completion": "print the completion script for bash or zsh",
    "lab": "build a test cluster in network namespaces of this machine",
    "clean-up": "remove all that a daemon which no longer runs has left in the kernel",
}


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

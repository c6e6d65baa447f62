"""The API for Python programs (docs/library.md). Only the names that this module exports are stable.

| file | contents |
|---|---|
| `configuration`, `blocks`, `vrrp_blocks` | `load`, `diff` and `lint`, and read-only views of blocks |
| `editor` | edits of the files that leave all other bytes unchanged |
| `checks`, `monitor`, `events` | health checks in the caller's event loop |
| `control`, `health`, `drain_blocks` | the client of a running daemon |

The package is a thin layer over `editing` and `client`, which the commands of `keepalive-ctl` use too.
"""

from keepalive_py.client.api import NotAnswered, RequestRejected
from keepalive_py.editing.errors import EditError, FilesChanged
from keepalive_py.editing.reports import Change
from keepalive_py.errors import ConfigError, KeepaliveError
from keepalive_py.library.blocks import Check, CheckKind, DnsPool, RealServer, VirtualServer
from keepalive_py.library.checks import CheckResult, run_checks, watch_checks
from keepalive_py.library.configuration import Configuration, Finding, diff, lint, load
from keepalive_py.library.control import (
    Control,
    Hold,
    OverrideWarning,
    ReloadRefused,
    ServerState,
    ServerStatus,
)
from keepalive_py.library.editor import Editor
from keepalive_py.library.events import Event, EventKind, EventStream
from keepalive_py.library.vrrp_blocks import SyncGroup, Tracker, VirtualAddress, VrrpInstance, VrrpScript
from keepalive_py.problem import Problem

__all__ = [
    "Change",
    "Check",
    "CheckKind",
    "CheckResult",
    "ConfigError",
    "Configuration",
    "Control",
    "DnsPool",
    "EditError",
    "Editor",
    "Event",
    "EventKind",
    "EventStream",
    "FilesChanged",
    "Finding",
    "Hold",
    "KeepaliveError",
    "NotAnswered",
    "OverrideWarning",
    "Problem",
    "RealServer",
    "ReloadRefused",
    "RequestRejected",
    "ServerState",
    "ServerStatus",
    "SyncGroup",
    "Tracker",
    "VirtualAddress",
    "VirtualServer",
    "VrrpInstance",
    "VrrpScript",
    "diff",
    "lint",
    "load",
    "run_checks",
    "watch_checks",
]

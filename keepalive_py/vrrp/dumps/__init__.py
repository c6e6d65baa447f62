"""The dump files that are written on a signal. They have keepalived's layout, for scripts and exporters.

| module | file |
|---|---|
| `data` | keepalived.data |
| `as_json` | keepalived.json |
| `statistics` | keepalived.stats |

Unlike keepalived's files, they contain no passwords and no file descriptor numbers.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from keepalive_py.config.model import Config
from keepalive_py.vrrp.messages import Dump
from keepalive_py.vrrp.process_settings import VrrpSettings
from keepalive_py.vrrp.protocol.trackers import TrackedObject

__all__ = ["State"]


@dataclass(frozen=True, slots=True)
class State:
    """All that the dump files are made from.

    `values` are the results of the tracked objects, `running` the names of the scripts that run now.
    """

    config: Config
    settings: VrrpSettings
    dump: Dump
    values: Mapping[TrackedObject, int]
    running: frozenset[str]

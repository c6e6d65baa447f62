"""The keyword arguments of the pytest fixtures, as types for type checkers.

They repeat the parameters of `run_daemon`, `run_pair` and `Server`. A test checks that they stay the same.
"""

from __future__ import annotations

import os
import ssl
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TypedDict

from keepalive_py.daemon.options import Options
from keepalive_py.dataplane.memory import MemoryDataplane
from keepalive_py.testing.backends import BackendChoice
from keepalive_py.testing.checkout import Values
from keepalive_py.testing.clock import VirtualClock
from keepalive_py.testing.described import DescribedServer
from keepalive_py.testing.network import MemoryNetwork

__all__ = ["DaemonArguments", "PairArguments", "ServerArguments"]


class _CommonArguments(TypedDict, total=False):
    clock: VirtualClock | None
    directory: Path | None
    options: Options | None
    packaged: bool
    strict: bool
    backends: BackendChoice | Mapping[str, BackendChoice] | None
    mock_scripts: bool | None
    reach: Iterable[str | os.PathLike[str]]
    servers: Iterable[DescribedServer] | None
    values: Values | None


class DaemonArguments(_CommonArguments, total=False):
    sockets: bool
    dataplane: MemoryDataplane | None
    network: MemoryNetwork | None
    run_scripts: bool | None
    template: str | os.PathLike[str] | None
    config_id: str | None


class PairArguments(_CommonArguments, total=False):
    start: bool
    run_scripts: bool


class ServerArguments(TypedDict, total=False):
    address: str
    port: int
    tls: ssl.SSLContext | None
    name: str

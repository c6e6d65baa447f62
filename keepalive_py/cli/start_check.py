"""The check before an upgrade in place: would this program start where the running daemon is?

The daemon runs the new program with its own options and `--config-test` (see `daemon.is_upgrade_check`). That
leads here, where the steps of a start that can fail are rehearsed without their effects. They cover the log
file, the configuration, the network namespace, other programs that manage the IPVS table, the dataplane and
the libraries.
"""

from __future__ import annotations

import asyncio
import importlib
import os
from typing import Final

from keepalive_py.cli import start
from keepalive_py.config.model import Config
from keepalive_py.control.http.unix_socket import SERVER_MODULE
from keepalive_py.daemon import assembly, runtime
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.history import load_at_start
from keepalive_py.daemon.reload.reload_checks import start_blocker
from keepalive_py.dataplane import agent_of, choose
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel import namespaces
from keepalive_py.plan.fwmarks import FwmarkSettings
from keepalive_py.sessions.replication import component as replication
from keepalive_py.system import upgrade
from keepalive_py.vrrp import supervisor

# The calling daemon may be of any release. Each takes this status as a refusal, and logs the last line of the
# output, so the reason is printed as one line.
EXIT_REFUSED: Final = 2
OLDEST_RELEASE: Final = (0, 12)
TOO_OLD: Final = (
    "an upgrade in place begins at 0.12.0, and the daemon is older: follow the steps of"
    " docs/upgrade.md#upgrade-by-a-restart, and then run `systemctl restart keepalive-py`"
)
LIBRARIES: Final = (SERVER_MODULE, "pyroute2", "regex")
# Everything that a daemon imports in any of its processes. Importing it detects a partial installation.
MODULES: Final = (runtime.__name__, assembly.__name__, supervisor.MODULE, replication.WORKER, *LIBRARIES)


def start_check(options: Options) -> int:
    try:
        rehearse(options)
    except (KeepaliveError, OSError, ImportError) as error:
        print(" ".join(str(error).splitlines()))
        return EXIT_REFUSED
    return 0


def rehearse(options: Options) -> None:
    """Raises KeepaliveError, OSError, ImportError."""
    release = upgrade.read_handover()
    if options.log_file is not None and not is_writable(options.log_file):
        raise KeepaliveError(f"cannot open the log file {options.log_file}")
    options = start.with_absolute_paths(options)
    loaded = load_at_start(options, read_only=True, is_upgrade=True)
    blocker = start_blocker(options, loaded)
    if blocker or loaded.config is None:
        raise KeepaliveError(blocker)
    namespace = options.namespace or loaded.settings.net_namespace
    if namespace:
        namespaces.enter(namespace)
    # The daemon that asks manages the table itself, so keepalive-py does not count as a conflict.
    start.refuse_second_manager(start.other_managers(options, loaded), ignores_ours=True)
    asyncio.run(open_dataplane(options, loaded.config))
    for module in MODULES:
        importlib.import_module(module)
    if (
        release < OLDEST_RELEASE
    ):  # last, because it advises a restart, which the steps above have shown to work
        raise KeepaliveError(TOO_OLD)


def is_writable(path: str) -> bool:
    return os.access(path if os.path.exists(path) else os.path.dirname(path) or ".", os.W_OK)


async def open_dataplane(options: Options, config: Config) -> None:
    dataplane = await choose(
        options.dataplane,
        namespace=config.global_defs.net_namespace_ipvs,
        warn=print,
        agent=agent_of(config),
        marks=FwmarkSettings.of(config.global_defs),
    )
    await dataplane.close()

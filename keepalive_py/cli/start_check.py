"""The check before an upgrade in place: would this program start where the running daemon is?

The daemon runs the new program with its own options and `--config-test` (see `daemon.is_upgrade_check`). That
leads here, where the steps of a start that can fail are rehearsed without their effects. They cover the log
file, the configuration, the network namespace, other programs that manage the IPVS table, the dataplane and
the libraries.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import os
import re
from typing import Final, cast

from keepalive_py.cli import start
from keepalive_py.client.api import NotAnswered, RequestRejected
from keepalive_py.client.blocking import Client
from keepalive_py.config.blocks.control import ControlApi
from keepalive_py.config.language.characters import wide_encoding
from keepalive_py.config.model import Config
from keepalive_py.daemon import assembly, runtime
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.paths import paths
from keepalive_py.daemon.reload.history import load_at_start
from keepalive_py.daemon.reload.loading import LoadedConfig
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
TOO_OLD: Final = (
    "an upgrade in place begins at 0.10.0, and the daemon runs {}: this program can start with its files and"
    " its state, so run `systemctl restart keepalive-py` (docs/upgrade.md#from-090-and-earlier)"
)
# Everything that a daemon imports in any of its processes. Importing it detects a partial installation.
MODULES: Final = (runtime.__name__, *assembly.LIBRARIES, supervisor.MODULE, replication.WORKER)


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
    refuse_wide_encodings(loaded)
    namespace = options.namespace or loaded.settings.net_namespace
    if namespace:
        namespaces.enter(namespace)
    # The daemon that asks manages the table itself, so keepalive-py does not count as a conflict.
    start.refuse_second_manager(start.other_managers(options, loaded), ignores_ours=True)
    asyncio.run(open_dataplane(options, loaded.config))
    for module in MODULES:
        importlib.import_module(module)
    if release is None:  # last, because it advises a restart, which the steps above have shown to work
        refuse_old_daemon(paths(options, loaded.settings).control)


def refuse_wide_encodings(loaded: LoadedConfig) -> None:
    """Raise KeepaliveError for a template, values or tokens in UTF-16, which a daemon of 0.10.0 has read.

    This program would start, but with a saved generation in place of the files, or without tokens.
    """
    inputs = loaded.capture.inputs
    files = list(inputs.texts) if inputs else []
    if loaded.config is not None:
        files += [cast(ControlApi, block).tokens for block in loaded.config.extensions.get("control", ())]
    for path in files:
        with contextlib.suppress(OSError), open(path, "rb") as file:
            if encoding := wide_encoding(file.read(4)):
                raise KeepaliveError(
                    f"{path} is in {encoding}: save it as UTF-8, and publish it if it is shared"
                )


def refuse_old_daemon(control: str | None) -> None:
    """Raise KeepaliveError if the daemon is older than 0.10.0, which only its API can tell.

    A daemon passes if it cannot answer: without a control socket, or with only VRRP, which needs code for the
    API that it can no longer import. A refusal would then hit 0.10.0 too.
    """
    if upgrade.HANDOVER.name not in os.environ:
        raise KeepaliveError(TOO_OLD.format("0.1"))
    release = ""
    if control is not None:
        with contextlib.suppress(NotAnswered, RequestRejected):
            release = Client(control).get("/v1/status")["version"]
    if re.match(r"0\.\d\.", release):
        raise KeepaliveError(TOO_OLD.format(release))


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

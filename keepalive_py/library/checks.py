"""Health checks in the caller's event loop: once, or continuously."""

# `configuration._loaded.shown.ready` is the configuration of the node that the `Configuration` shows, after
# this host has examined its scripts and keys. The module `single_checks` is shared with the command line. Its
# `Row` is a dict with the fields of `CheckResult`, and `credentials_of` gives the accounts that run scripts.

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterator
from dataclasses import dataclass
from typing import Literal

from keepalive_py.config.model import Config
from keepalive_py.daemon import single_checks
from keepalive_py.daemon.reload.loading import LoadedConfig
from keepalive_py.daemon.reload.only_checks import only_checks
from keepalive_py.health.verdict import Reason, Unknown
from keepalive_py.library.blocks import CheckKind
from keepalive_py.library.configuration import Configuration
from keepalive_py.library.events import Event
from keepalive_py.library.monitor import Monitor, unknown_event
from keepalive_py.plan.selection import is_service
from keepalive_py.pools.members import pools_of
from keepalive_py.system import log

__all__ = ["CheckResult", "run_checks", "watch_checks"]


@dataclass(frozen=True)
class CheckResult:
    """One run of a health check. It is `unknown` if it could not run here.

    `result` is `passed`, `failed` or `unknown`. `reason` and `detail` say why the check has not passed, such
    as `refused`. `weight` is the weight that it reports, if any.
    """

    service: str
    server: str
    kind: CheckKind
    label: str
    result: Literal["passed", "failed", "unknown"]
    reason: str | None
    detail: str
    weight: int | None
    duration_seconds: float


async def run_checks(
    configuration: Configuration, *, server: str | None = None, service: str | None = None
) -> list[CheckResult]:
    """Run health checks once, in the running loop. Raises LookupError if none is selected.

    The real servers are checked concurrently in your event loop, up to four at one address, without retries.
    Scripts and Python checks run in child processes. `server=` and `service=` limit the run to some servers,
    and raise `LookupError` if none matches.

    FILE_CHECK and BFD_CHECK need a daemon, and are `unknown`. The health checks of a `dns_pool` are `unknown`
    too, unless `server=` names a server of that pool.
    """
    loaded = configuration._loaded.shown.ready
    assert loaded.config is not None
    selected = single_checks.select(loaded.config, server, service)
    running = single_checks.try_checks(selected, single_checks.credentials_of(loaded))
    # A task with a context of its own keeps the checks' log lines out of the caller's output.
    rows = await asyncio.create_task(running, context=log.silent_context())
    rows += _disabled_scripts(loaded, server, service)
    # With `server`, that server was checked as a member of each pool that could list it.
    if not server:
        rows += _checks_of_pools(loaded.config, service)
    if not rows:
        raise _no_check(server, service)
    return [CheckResult(**row) for row in rows]


async def watch_checks(
    configuration: Configuration, *, service: str | None = None
) -> AsyncGenerator[Event, None]:
    """Run health checks as the daemon does, until the iteration ends, and yield their events. Raises
    LookupError if none is selected.

    `service=` limits it to some services. It also works under uvloop. The checks end when their task is
    cancelled, or when the iterator is closed, which `aclosing` does after a `break`. BFD_CHECK and the checks
    of a `dns_pool` cannot run without a daemon: they give the event `check_unknown`, and their server keeps
    its state.
    """
    loaded = configuration._loaded.shown.ready
    assert loaded.config is not None
    # `only_checks` reduces the configuration to what `--checks-only` runs.
    selected = single_checks.select(only_checks(loaded.config), None, service)
    # These checks cannot run here. Each gets one `check_unknown` event.
    left_out = [*_disabled_scripts(loaded, None, service), *_checks_of_pools(loaded.config, service)]
    if not left_out and not any(rs.checks for vs in selected.virtual_servers for rs in vs.real_servers):
        raise _no_check(None, service)
    events: asyncio.Queue[Event | None] = asyncio.Queue()
    for row in left_out:
        events.put_nowait(unknown_event(row))
    monitor = Monitor(selected, single_checks.credentials_of(loaded), events.put_nowait)
    task = asyncio.create_task(monitor.run(), context=log.silent_context())
    task.add_done_callback(lambda _: events.put_nowait(None))  # None ends the loop below
    try:
        while event := await events.get():
            yield event
    finally:
        task.cancel()
        await asyncio.wait([task])
    task.result()  # raises the exception that ended the monitor; it never returns by itself


def _no_check(server: str | None, service: str | None) -> LookupError:
    return LookupError(f"there is no health check of {server or 'any server'} in {service or 'any service'}")


def _disabled_scripts(
    loaded: LoadedConfig, server: str | None, service: str | None
) -> Iterator[single_checks.Row]:
    """Yield the result `unknown` for each check that was left out because its script cannot run."""
    # `unvetted` is the configuration before the checks with missing or unsafe scripts were removed.
    if loaded.unvetted is None or loaded.unvetted.config is None:
        return
    verdict = Unknown(Reason.LOCAL_ERROR, "the script cannot run: see the warnings of the configuration")
    for vs in single_checks.select(loaded.unvetted.config, server, service).virtual_servers:
        for rs in vs.real_servers:
            for check in rs.checks:
                if getattr(check, "script", None) in loaded.refused_scripts:
                    yield single_checks.row_of(vs, rs, check, verdict)


def _checks_of_pools(config: Config, service: str | None) -> Iterator[single_checks.Row]:
    """Yield the result `unknown` for each check of a `dns_pool`, whose servers only the daemon knows."""
    verdict = Unknown(Reason.LOCAL_ERROR, "only the daemon asks DNS: name a member of the pool with `server`")
    for vs in config.virtual_servers:
        if service and not is_service(vs, service, config):
            continue
        for pool in pools_of(vs):
            for check in pool.checks:
                yield {**single_checks.row_of(vs, pool, check, verdict), "server": pool.label}

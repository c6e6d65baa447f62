"""Run the checks of a configuration once and without a daemon, for `checks try` and the library."""

from __future__ import annotations

import asyncio
import os
from collections import defaultdict
from dataclasses import replace
from subprocess import DEVNULL
from typing import Any

from keepalive_py.checkers import REGISTRY
from keepalive_py.checkers.called.common import CalledCheck, RunsAs
from keepalive_py.config.blocks.dns_pool import DnsPool
from keepalive_py.config.model import CheckConfig, Config, RealServer, VirtualServer
from keepalive_py.daemon.reload.loading import LoadedConfig
from keepalive_py.health.messages.names import rs_name, vs_label
from keepalive_py.health.verdict import Passed, Reason, Unknown, Verdict
from keepalive_py.net import Endpoint
from keepalive_py.notify.launcher import ScriptCredentials
from keepalive_py.plan.selection import is_server, is_service, parse_name
from keepalive_py.pools.members import Member, fill_pools
from keepalive_py.probing import Engine
from keepalive_py.python_checks.workers import Workers

MAX_PER_ADDRESS = 4  # checks at a time; a burst could overflow the listen queue of a healthy server
# The result of FILE_CHECK and BFD_CHECK, which have no probe that could run once.
NEEDS_DAEMON = Unknown(Reason.LOCAL_ERROR, "only the daemon follows files and BFD sessions")
Row = dict[str, Any]


def credentials_of(loaded: LoadedConfig) -> ScriptCredentials | None:
    """Return the accounts as which scripts run. Only root can change the user, so others get None."""
    return ScriptCredentials(loaded.policy) if os.geteuid() == 0 else None


def select(config: Config, server: str | None, service: str | None) -> Config:
    """Return the configuration with only the selected real servers.

    A `dns_pool` gets the named server as its member if the pool could list that address.
    """
    config = fill_pools(config, lambda vs, pool: possible_members(pool, server) if server else [])
    services = []
    for vs in config.virtual_servers:
        if service and not is_service(vs, service, config):
            continue
        selected = [rs for rs in vs.real_servers if not server or is_server(vs, rs.endpoint, server)]
        services.append(replace(vs, real_servers=tuple(map(as_caller, selected))))
    return replace(config, virtual_servers=tuple(services))


def possible_members(pool: DnsPool, server: str) -> list[Member]:
    """Return the named server as the pool's only member, or nothing if the pool could not list it.

    A pool of SRV records has no port of its own, so `server` must include the port.
    """
    wanted = parse_name(server)
    port = pool.port or wanted.port
    if wanted.address is None or not port or not pool.allows(wanted.address):
        return []
    return [Member(Endpoint(wanted.address, port))]


def as_caller(rs: RealServer) -> RealServer:
    """Return the server with its Python checks set to run as the calling user.

    For root, the configured user stays, because only root can change the user.
    """
    if os.geteuid() == 0:
        return rs
    # A check without `runs_as` was found unable to run when the file was loaded, and stays so.
    caller = RunsAs(os.geteuid(), os.getegid())
    checks = (
        replace(check, runs_as=caller) if isinstance(check, CalledCheck) and check.runs_as else check
        for check in rs.checks
    )
    return replace(rs, checks=tuple(checks))


async def try_checks(
    config: Config, credentials: ScriptCredentials | None, *, output: int = DEVNULL
) -> list[Row]:
    """Run each check once, and return a row for each. Servers run in parallel, a server's checks in turn.

    What scripts print goes to the descriptor `output`.
    """
    engine = Engine(
        registry=REGISTRY,
        on_error=lambda *_: None,  # an error of this host also shows as the verdict Unknown
        resolve=credentials or (lambda script: None),  # the account of a script; None keeps the caller's
        share=False,  # identical checks run separately
    )
    engine.ssl_files = config.ssl
    engine.hides_arguments = False  # the caller can read the files
    engine.launcher.spawners.output = output
    engine.attach(asyncio.get_running_loop())
    workers = Workers(engine, shows_output=True)  # the processes that run PYTHON_CHECK
    slots: defaultdict[object, asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(MAX_PER_ADDRESS))

    async def try_server(vs: VirtualServer, rs: RealServer) -> list[Row]:
        async with slots[rs.endpoint.address]:
            return [await try_check(engine, vs, rs, check) for check in rs.checks]

    try:
        await workers.prepare(config)
        await workers.wait_imported()
        servers = (try_server(vs, rs) for vs in config.virtual_servers for rs in vs.real_servers)
        return [row for rows in await asyncio.gather(*servers) for row in rows]
    finally:
        await workers.close()
        await engine.close()


async def try_check(engine: Engine, vs: VirtualServer, rs: RealServer, check: CheckConfig) -> Row:
    if REGISTRY[check.KIND].probe is None:
        return row_of(vs, rs, check, NEEDS_DAEMON)
    verdict, seconds = await run_once(engine, check)
    return row_of(vs, rs, check, verdict, seconds)


def row_of(
    vs: VirtualServer, rs: RealServer, check: CheckConfig, verdict: Verdict, seconds: float = 0.0
) -> Row:
    return {
        "service": vs_label(vs),
        "server": rs_name(vs, rs.endpoint),
        "kind": check.KIND,
        "label": check.label(),
        "result": type(verdict).__name__.lower(),  # "passed", "failed" or "unknown"
        "reason": None if isinstance(verdict, Passed) else verdict.reason.value,
        "detail": verdict.detail,
        "weight": verdict.weight if isinstance(verdict, Passed) else None,
        "duration_seconds": round(seconds, 6),
    }


async def run_once(engine: Engine, check: CheckConfig) -> tuple[Verdict, float]:
    """Run a check once. Return its verdict and its duration in seconds.

    A check with several parts, such as URLs, reports a `partial` pass for each part but the last. It is run
    until it gives any other verdict, and the durations are added.
    """
    results: asyncio.Queue[tuple[Verdict, float]] = asyncio.Queue()

    def report(verdict: Verdict, started: float, ended: float) -> float:
        """Take a result from the engine, and return the delay until the next part.

        The engine calls this only from the event loop, so `subscription` is assigned by then.
        """
        results.put_nowait((verdict, ended - started))
        has_more_parts = isinstance(verdict, Passed) and verdict.partial
        if not has_more_parts:
            engine.remove(subscription)
        return 0.0

    subscription = engine.add(check, report, first_in=0.0)
    total = 0.0
    while True:
        verdict, seconds = await results.get()
        total += seconds
        has_more_parts = isinstance(verdict, Passed) and verdict.partial
        if not has_more_parts:
            return verdict, total

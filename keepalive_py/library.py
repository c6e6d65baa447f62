"""The interface for Python programs (docs/library.md). It calls the code of the commands."""

from __future__ import annotations

import argparse
import asyncio
import json
import os
from collections.abc import Iterator
from dataclasses import dataclass, field, fields  # the standard ones, for users' own tools
from typing import Any, Literal

from keepalive_py.cli.client import REPLY_TIMEOUT, VARIABLE, Client, NotAnswered, RequestRejected
from keepalive_py.cli.commands import try_checks
from keepalive_py.cli.commands.daemon import overrides
from keepalive_py.cli.reading import load_with_tokens, with_checkout
from keepalive_py.config.language.diagnostics import Severity
from keepalive_py.config.model import Config
from keepalive_py.config.tools.render import SourceLines, render_text
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.paths import control_name
from keepalive_py.daemon.reload.loading import LoadedConfig
from keepalive_py.daemon.status.selection import is_service
from keepalive_py.errors import ConfigError, KeepaliveError
from keepalive_py.health.messages.names import rs_name, vs_name
from keepalive_py.health.verdict import Reason, Unknown
from keepalive_py.pools.members import pools_of
from keepalive_py.problem import Problem
from keepalive_py.sources.files import FileSystem
from keepalive_py.sources.rendered import SUFFIXES, find_template
from keepalive_py.system.log import diagnostic_line

__all__ = [
    "CheckResult", "ConfigError", "Configuration", "Control", "KeepaliveError", "NotAnswered", "Problem",
    "RequestRejected", "ServerStatus", "load", "run_checks",
]  # fmt: skip

FilePath = str | os.PathLike[str]


@dataclass(frozen=True)
class Configuration:
    """A valid configuration. `services` has the real servers of each virtual server, named as in the API."""

    services: dict[str, list[str]]
    files: tuple[str, ...]
    warnings: tuple[str, ...]
    _loaded: LoadedConfig = field(repr=False, compare=False)


@dataclass(frozen=True)
class CheckResult:
    """One run of a health check. It is `unknown` if it could not run here."""

    service: str
    server: str
    kind: str
    label: str
    result: Literal["passed", "failed", "unknown"]
    reason: str | None
    detail: str
    weight: int | None
    duration_seconds: float


@dataclass(frozen=True)
class ServerStatus:
    """A real server in a running daemon. `effective_weight` is None while it is not in the table."""

    service: str
    server: str
    address: str
    port: int
    state: str
    alive: bool
    effective_weight: int | None


def load(
    path: FilePath,
    *,
    values: FilePath | None = None,
    extra_file: FilePath | None = None,
    config_id: str | None = None,
    installed_includes: bool = False,
) -> Configuration:
    """Read a file or a template as `keepalive-ctl config check` does. Raises ConfigError with all errors."""
    main = os.fspath(path)
    options = Options(
        config_file=main,
        template=find_template(main) if values or main.endswith(SUFFIXES) else None,
        values=find_template(os.fspath(values)) if values else None,
        extra_file=os.fspath(extra_file) if extra_file else None,
        config_id=config_id,
    )
    loaded = load_with_tokens(options if installed_includes else with_checkout(options))
    if loaded.config is None or loaded.errors:
        lines = SourceLines(FileSystem())
        raise ConfigError(
            "\n".join(render_text(error, lines) for error in loaded.errors or loaded.diagnostics)
        )
    services: dict[str, list[str]] = {}
    for vs in loaded.config.virtual_servers:
        servers = (rs_name(vs, rs.endpoint) for rs in vs.real_servers if not rs.is_pattern)
        services.setdefault(vs_name(vs), []).extend(servers)
    warnings = (
        diagnostic_line(remark) for remark in loaded.diagnostics if remark.severity is Severity.WARNING
    )
    return Configuration(services, loaded.files, (*warnings, *loaded.remarks), loaded)


async def run_checks(
    configuration: Configuration, *, server: str | None = None, service: str | None = None
) -> list[CheckResult]:
    """Run health checks once, in the running loop. Raises LookupError if none is selected."""
    loaded = configuration._loaded
    assert loaded.config is not None
    selected = try_checks.select(loaded.config, server, service)
    rows = await try_checks.try_checks(selected, try_checks.credentials_of(loaded))
    rows += _disabled_scripts(loaded, server, service)
    if not server:
        rows += _checks_of_pools(loaded.config, service)
    if not rows:
        raise LookupError(
            f"there is no health check of {server or 'any server'} in {service or 'any service'}"
        )
    return [CheckResult(**row) for row in rows]


def _disabled_scripts(
    loaded: LoadedConfig, server: str | None, service: str | None
) -> Iterator[try_checks.Row]:
    if loaded.unvetted is None or loaded.unvetted.config is None:
        return
    verdict = Unknown(Reason.LOCAL_ERROR, "the script cannot run: see the warnings of the configuration")
    for vs in try_checks.select(loaded.unvetted.config, server, service).virtual_servers:
        for rs in vs.real_servers:
            for check in rs.checks:
                if getattr(check, "script", None) in loaded.refused_scripts:
                    yield try_checks.row_of(vs, rs, check, verdict)


def _checks_of_pools(config: Config, service: str | None) -> Iterator[try_checks.Row]:
    verdict = Unknown(Reason.LOCAL_ERROR, "only the daemon asks DNS: name a member of the pool with `server`")
    for vs in config.virtual_servers:
        if service and not is_service(vs, service, config):
            continue
        for pool in pools_of(vs):
            for check in pool.checks:
                yield {**try_checks.row_of(vs, pool, check, verdict), "server": pool.label}


class Control:
    """Asks and drains the daemon at a control socket. All methods raise NotAnswered and RequestRejected.

    Each request runs in a thread. So one that has begun takes effect even if its task is cancelled."""

    def __init__(self, path: FilePath | None = None, *, timeout: float = REPLY_TIMEOUT) -> None:
        self._client = Client(os.fspath(path or os.environ.get(VARIABLE) or control_name()), timeout)

    async def get(self, resource: str, **query: object) -> Any:
        """Return any resource of the API."""
        reply = await asyncio.to_thread(self._client.get, resource, **query)
        return json.loads(json.dumps(reply))  # the client's own dictionaries hide a misspelt key

    async def status(self) -> dict[str, Any]:
        return dict(await self.get("/v1/status"))

    async def problems(self) -> list[Problem]:
        return [Problem.from_json(row) for row in (await self.status())["problems"]]

    async def servers(self, *, service: str | None = None) -> list[ServerStatus]:
        rows = (await self.get("/v1/servers", service=service))["servers"]
        return [
            ServerStatus(**{field.name: row[field.name] for field in fields(ServerStatus)}) for row in rows
        ]

    async def drain(
        self,
        server: str | None = None,
        *,
        service: str | None = None,
        vip: str | None = None,
        node: bool = False,
        local: bool = False,
        seconds: int | None = None,
        reason: str | None = None,
        force: bool = False,
        wait: float = 0.0,
    ) -> str:
        """Drain a real server, a virtual address or the node, and return what `keepalive-ctl drain` prints.
        Raises TimeoutError if connections or routes remain after `wait` seconds; the drain then stays."""
        target = argparse.Namespace(server=server, service=service, vip=vip, node=node, local=local)
        body = {**_parameters(target), "seconds": seconds, "reason": reason, "force": force or None}
        reply = await asyncio.to_thread(self._client.post, "/v1/overrides", action="drain", **body)
        lines = [*overrides.result_lines(reply), *overrides.reach_lines(reply, "drain", target)]
        if wait:
            lines.append(await self._wait_drained(target, reply.get("overrides", []), wait))
        return "\n".join(lines)

    async def _wait_drained(
        self, target: argparse.Namespace, created: list[overrides.Row], seconds: float
    ) -> str:
        now = asyncio.get_running_loop().time
        deadline = now() + seconds
        while True:
            if target.server:
                count, text = await asyncio.to_thread(overrides.remaining_connections, self._client, created)
            else:
                count, text = await asyncio.to_thread(overrides.remaining, self._client, target)
            if count == 0:
                return text
            if now() >= deadline:
                raise TimeoutError(f"after {seconds:g} s: {text}")
            await asyncio.sleep(overrides.POLL_INTERVAL)

    async def undrain(
        self,
        server: str | None = None,
        *,
        service: str | None = None,
        vip: str | None = None,
        node: bool = False,
        local: bool = False,
    ) -> None:
        target = argparse.Namespace(server=server, service=service, vip=vip, node=node, local=local)
        await asyncio.to_thread(self._client.delete, "/v1/overrides", **_parameters(target))


def _parameters(target: argparse.Namespace) -> dict[str, object]:
    try:
        return overrides.target_of(target)
    except KeepaliveError:
        raise TypeError("give exactly one of `server`, `vip` and `node`") from None

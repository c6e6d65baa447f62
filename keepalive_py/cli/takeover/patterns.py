"""Find the checks whose `regex` fails here. keepalived also searches the headers, so it may pass them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import replace

from keepalive_py.config.model import Config, RealServer
from keepalive_py.daemon.single_checks import try_checks
from keepalive_py.health.verdict import Reason

__all__ = ["failing_patterns"]


def failing_patterns(config: Config) -> Iterator[str]:
    """Run each check that has a `regex` once, and yield a warning for each whose pattern fails."""
    services = tuple(
        replace(vs, real_servers=tuple(map(_with_patterns_only, vs.real_servers)))
        for vs in config.virtual_servers
    )
    if not any(rs.checks for vs in services for rs in vs.real_servers):
        return
    for row in asyncio.run(try_checks(replace(config, virtual_servers=services), credentials=None)):
        if row["reason"] == Reason.REGEX.value:
            yield (
                f"Warning: {row['server']} of {row['service']} fails the `regex` of its {row['kind']}, "
                "which here searches only the body, and not the headers"
            )


def _with_patterns_only(rs: RealServer) -> RealServer:
    checks = (check for check in rs.checks if any(url.regex for url in getattr(check, "urls", ())))
    return replace(rs, checks=tuple(checks))

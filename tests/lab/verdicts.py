"""Run a single check with a probing engine of its own."""

from __future__ import annotations

import asyncio

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.model import CheckConfig, SslFiles
from keepalive_py.health.verdict import Verdict
from keepalive_py.probing import Engine

LIMIT = 20.0  # seconds


async def first_verdict(check: CheckConfig, files: SslFiles | None = None) -> Verdict:
    engine = Engine(registry=REGISTRY, on_error=lambda _reason, _text: None)
    engine.ssl_files = files
    loop = asyncio.get_running_loop()
    engine.attach(loop)
    verdicts: asyncio.Future[Verdict] = loop.create_future()

    def report(verdict: Verdict, _started: float, _ended: float) -> float:
        if not verdicts.done():
            verdicts.set_result(verdict)
        return 1000.0

    engine.add(check, report, first_in=0.0)
    try:
        return await asyncio.wait_for(verdicts, LIMIT)
    finally:
        await engine.close()

"""Start daemons for a test, and stop them after it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest
import structlog
from daemon_rig import Rig, Start

from keepalive_py.daemon.options import Options
from keepalive_py.dataplane.memory import MemoryDataplane
from keepalive_py.health.service_state import ServerState
from keepalive_py.probing import subscriptions
from keepalive_py.testing.in_process import InProcessDaemon, InProcessEnvironment, loaded


def end_wait_of_return(_: subscriptions.Probes, server: ServerState) -> None:
    """No check runs in these daemons, so a server that returns from an override would wait for ever."""
    if server.returns_from:
        server.set_awaited(())


@pytest.fixture
async def start(
    monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[Start]:
    monkeypatch.setattr(subscriptions, "START_DELAY", 1e6)
    monkeypatch.setattr(subscriptions.Probes, "check_now", end_wait_of_return)
    rigs: list[Rig] = []

    async def started(
        text: str, dataplane: MemoryDataplane | None = None, state: str = "", detail: int = 1
    ) -> Rig:
        path = tmp_path_factory.mktemp("daemon") / "lb.conf"
        path.write_text(text)
        options = Options(
            config_file=str(path), reconcile_interval=0.0, state_directory=state, log_detail=detail
        )
        stage = InProcessEnvironment(path.parent, dataplane or MemoryDataplane())
        rigs.append(Rig(InProcessDaemon(options, stage, loaded(options)), logged))
        await rigs[-1].runtime.begin()
        return rigs[-1]

    with structlog.testing.capture_logs() as captured:
        logged: list[dict[str, Any]] = captured  # type: ignore[assignment]
        yield started
        for rig in rigs:
            await rig.stop(keep_table=True)

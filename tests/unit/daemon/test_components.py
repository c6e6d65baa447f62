"""The ordered list of components: order, and isolation of their exceptions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NoReturn
from unittest.mock import MagicMock, patch

import pytest
from daemon_rig import REFUSED, Start, virtual_server

from keepalive_py.cluster.component import ClusterComponent
from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.daemon.components import Components
from keepalive_py.health.events import Event, ServerDown
from keepalive_py.sessions.replication.component import SessionReplicator

A, B = "192.0.2.1", "192.0.2.2"


class Recording(Component):
    def __init__(self, name: str, calls: list[str]) -> None:
        self.name = name  # type: ignore[misc]
        self.calls = calls

    async def prepare(self, config: Config) -> None:
        self.calls.append(f"prepare {self.name}")

    async def configure(self, config: Config) -> None:
        self.calls.append(f"configure {self.name}")

    def on_events(self, events: Sequence[Event]) -> None:
        self.calls.append(f"{len(events)} events {self.name}")

    def status(self) -> Mapping[str, Any]:
        return {"calls": len(self.calls)}

    async def release(self, *, keep_table: bool) -> None:
        self.calls.append(f"release {self.name}")

    async def close(self, *, keep_table: bool) -> None:
        self.calls.append(f"close {self.name}")


class Broken(Component):
    """Raises whenever it is called."""

    name = "broken"

    def fail(self, *_: object, **__: object) -> NoReturn:
        raise ZeroDivisionError

    prepare = configure = on_events = status = release = close = fail  # type: ignore[assignment]


async def test_the_order_and_a_component_that_fails() -> None:
    calls: list[str] = []
    components = Components()
    components.add(Recording("a", calls), Broken(), Recording("b", calls))
    await components.prepare(Config())
    await components.configure(Config())
    components.on_events(())
    assert components.status() == {"a": {"calls": 6}, "broken": {}, "b": {"calls": 6}}
    await components.release(keep_table=False)
    await components.close(keep_table=False)
    assert calls == [
        "prepare a", "prepare b", "configure a", "configure b", "0 events a", "0 events b",
        "release b", "release a", "close a", "close b",
    ]  # fmt: skip


async def test_the_events_of_many_servers_come_in_one_call(start: Start) -> None:
    rig = await start(virtual_server(A, B))
    deaths: list[int] = []

    class Listener(Component):
        name = "listener"

        def on_events(self, events: Sequence[Event]) -> None:
            deaths.append(sum(isinstance(event, ServerDown) for event in events))

    rig.components.add(Broken(), Listener())
    await rig.fails(A, B)
    assert deaths == [2]
    assert rig.balancer.table_task.is_running


async def test_the_components_get_events_after_the_table_has_changed(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig = await start(virtual_server(A, B))
    tables: list[int] = []

    class Listener(Component):
        name = "listener"

        def on_events(self, events: Sequence[Event]) -> None:
            tables.extend(len(entry.destinations) for entry in rig.balancer.writer.mirror.present.values())

    rig.components.add(Listener())
    await rig.verdict(REFUSED, A)
    assert set(tables) == {1}


@pytest.mark.slow
@pytest.mark.parametrize("step", ["prepare", "configure"])
async def test_an_exception_of_each_component_is_in_the_status_until_the_step_works(start, step):
    rig = await start(virtual_server(A))

    async def reload():
        await rig.reload(rig.runtime.running.config)
        status = rig.runtime.backend.status()
        return [(each["where"], each["evidence"].partition(": ")[2]) for each in status["problems"]], bool(
            status["stop_obstacle"]
        )

    assert len(list(rig.components)) > 35
    for component in rig.components:
        with patch.object(component, step, side_effect=RuntimeError("planted")):
            assert await reload() == ([(component.name, "RuntimeError: planted")], True)
        assert await reload() == ([], False)


async def test_the_blocker_of_a_stop_does_not_depend_on_the_status(start, monkeypatch):
    rig = await start(virtual_server(A))
    replicator = rig.components.get(SessionReplicator)
    monkeypatch.setattr(rig.components.get(ClusterComponent), "membership", MagicMock(etcd_error=""))
    monkeypatch.setattr(replicator, "_settings", object())  # which `status` cannot describe
    assert rig.components.status()[replicator.name] == {}
    assert rig.runtime.backend._stop_blocker([]) == "no other node has copies of all its connections"
    monkeypatch.undo()

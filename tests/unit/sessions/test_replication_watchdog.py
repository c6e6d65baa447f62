"""How long the worker of replication may be silent."""

import asyncio
from types import SimpleNamespace

import pytest

from keepalive_py.sessions.replication import worker
from keepalive_py.sessions.replication.component import SessionReplicator
from keepalive_py.sessions.replication.journal import Journal
from keepalive_py.sessions.replication.messages import Ping, Status
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.worker import HUNG_TIME, START_TIME, WorkerProcess


@pytest.mark.parametrize("earlier", [Ping(), Status()], ids=["a new process", "new members"])
async def test_a_replicator_has_time_to_read_the_kernel_when_it_starts(monkeypatch, earlier):
    component = SessionReplicator("nftables", StateDirectory(""))
    process = component._worker = WorkerProcess("Replication", "", component._on_message, lambda: None)
    limits = []

    def open_table(name):
        limits.append(process.max_silence)
        raise OSError("as far as this test goes")

    monkeypatch.setattr(worker, "NamedTable", open_table)
    process.on_message(earlier)
    channel = SimpleNamespace(send=process.on_message)
    with pytest.raises(OSError, match="this test"):
        await worker.replicate(channel, lambda: None, Journal(), lambda: None, asyncio.Event())
    assert (limits, process.max_silence) == ([START_TIME], HUNG_TIME)

"""A FIFO's script starts again only if it has left no reader."""

import asyncio
import os
import subprocess
from types import SimpleNamespace

import pytest

from keepalive_py.config.model import NotifyFifo
from keepalive_py.config.schema.value_types import Script
from keepalive_py.notify import kept_fifo
from keepalive_py.notify.fifo import Fifo
from keepalive_py.notify.kept_fifo import KeptFifo
from keepalive_py.system import registry


@pytest.mark.parametrize("failure", ["", "exit status 1"])
@pytest.mark.parametrize("has_it_open", [True, False])
async def test_a_busy_reader_gets_no_rival_and_a_dead_one_a_successor(tmp_path, failure, has_it_open):
    def launch(script, on_exit):
        starts.append(on_exit)
        return SimpleNamespace(failure=failure, kill=lambda number: None)

    path, starts = str(tmp_path / "fifo"), []
    script = Script(("/bin/sh", "-c", "echo; read line"), "reader")
    kept = KeptFifo(NotifyFifo(path=path, script=script), lambda: Fifo(path, None), launch, lambda script: "")
    command = ["/bin/sh", "-c", f"exec 3<{path}; echo; read line"] if has_it_open else [*script.argv, path]
    reader = await asyncio.create_subprocess_exec(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    await reader.stdout.readline()
    starts[0]()
    kept.write("FAULT\n")
    kept.repair()
    assert len(starts) == 1
    assert [each.kind for each in registry.current().held() if each.where == path] == ["fifo_unread"]

    await reader.communicate(b"\n")
    kept.repair()
    assert len(starts) == 2
    assert os.read(kept.fifo.descriptor, 100) == b"FAULT\n"
    kept.close()


@pytest.mark.parametrize(("failure", "repetitions"), [("", 0), ("exit status 1", 1)])
async def test_states_do_not_pile_up_for_a_script_that_never_reads(tmp_path, failure, repetitions):
    def launch(script, on_exit):
        starts.append(on_exit)
        return SimpleNamespace(failure=failure, kill=lambda number: None)

    path, starts = str(tmp_path / "fifo"), []
    settings = NotifyFifo(path=path, script=Script(("/bin/false",), "reader"))
    kept = KeptFifo(settings, lambda: Fifo(path, None), launch, lambda _: "", lambda: kept.write("again\n"))
    kept.write("FAULT\n")
    for _ in range(3):
        starts[-1]()
        kept.repair()
    assert len(starts) == 4
    assert os.read(kept.fifo.descriptor, 100) == b"FAULT\n" + b"again\n" * repetitions
    kept.close()


async def test_a_script_that_fails_at_a_state_does_not_get_it_again_and_again(tmp_path, monkeypatch):
    def launch(script, on_exit):
        starts.append(on_exit)
        return SimpleNamespace(failure="exit status 1", kill=lambda number: None)

    def read_and_fail():
        lines = os.read(kept.fifo.descriptor, 100) if kept.fifo.has_unread() else b""
        starts[-1]()
        kept.repair()
        return lines

    path, starts = str(tmp_path / "fifo"), []
    settings = NotifyFifo(path=path, script=Script(("/bin/false",), "reader"))
    kept = KeptFifo(settings, lambda: Fifo(path, None), launch, lambda _: "", lambda: kept.write("again\n"))
    kept.write("MASTER\n")
    assert [read_and_fail() for _ in range(4)] == [b"MASTER\n", b"again\n", b"", b""]

    monkeypatch.setattr(kept_fifo, "REPETITION_PAUSE", 0.0)
    assert [read_and_fail() for _ in range(2)] == [b"", b"again\n"]
    kept.close()

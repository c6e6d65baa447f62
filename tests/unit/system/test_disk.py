"""A disk that does not answer: nothing waits for long, the status names it, and the newest state wins."""

import asyncio
import contextlib
import errno
import os
import threading
import time

import pytest

from keepalive_py.config.blocks.track_file import TrackFile
from keepalive_py.config.model import Config
from keepalive_py.control.event_log import EventLog
from keepalive_py.daemon.overrides.store import OverrideStore
from keepalive_py.health.override import Action, Override
from keepalive_py.kernel.address_ownership import Ownership
from keepalive_py.net import parse_address
from keepalive_py.node.drains import ALL, Drain, Drains
from keepalive_py.system import disk, log_handlers, registry
from keepalive_py.system.log_handlers import LogFile, LogLine
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.track_file import Watch

PATIENCE = 30.0  # s; a limit, not a wait


@pytest.fixture(autouse=True)
def own_registry():
    with registry.ProblemRegistry().use():
        yield


@contextlib.contextmanager
def stalled(path):
    """Hold the jobs of a path, as a system call does that has hung for long."""
    has_begun = threading.Event()
    answers = threading.Event()

    def hang():
        has_begun.set()
        answers.wait(PATIENCE)

    job = disk.start(str(path), hang)
    assert has_begun.wait(PATIENCE)
    job.age = disk.STALL_TIME
    try:
        yield
    finally:
        answers.set()
        last = disk.start(str(path), lambda: None)
        assert last._done.wait(PATIENCE)


async def until(condition):
    async with asyncio.timeout(PATIENCE):
        while not condition():  # noqa: ASYNC110 (threads change it)
            await asyncio.sleep(0.01)


def problems():
    return [(each.kind, each.where) for each in registry.current().held()]


@pytest.mark.slow
async def test_a_stalled_path_is_a_problem_until_it_answers_and_holds_no_other():
    ran = []
    with stalled("/a"):
        with pytest.raises(disk.DiskStalled, match="/a"):
            await disk.run("/a", lambda: ran.append("run"))
        with pytest.raises(disk.DiskStalled, match="/a"):
            disk.call("/a", lambda: ran.append("call"))
        assert await disk.run("/b", lambda: 7) == 7
        await until(lambda: problems() == [("disk_stalled", "/a")])
    await until(lambda: not problems())
    assert ran == []


@pytest.mark.slow
async def test_an_event_loop_waits_briefly_for_a_path_that_has_just_stalled():
    answers = threading.Event()
    try:
        assert not disk.start("/a", lambda: answers.wait(PATIENCE)).wait()
    finally:
        answers.set()


async def test_a_reader_fails_at_a_stalled_file_even_if_it_ignores_errors():
    def read():
        with contextlib.suppress(OSError), disk.using("/include"):
            return "all servers"
        return "no servers"

    with stalled("/include"), pytest.raises(disk.DiskStalled, match="/include"):
        await disk.run_reader(read)
    assert await disk.run_reader(read) == "all servers"


def test_without_threads_the_work_is_still_done(monkeypatch):
    monkeypatch.setattr(disk, "_start_thread", lambda target, name: False)
    assert disk.call("/a", lambda: 7) == 7


def test_only_the_newest_content_of_each_file_is_written_afterwards(tmp_path, monkeypatch):
    state = StateDirectory(str(tmp_path))
    assert state.write("removed", b"old")
    written = []
    write = state._write
    monkeypatch.setattr(
        state, "_write", lambda name, content: written.append(content) or write(name, content)
    )
    with stalled(tmp_path):
        for number in range(1000):
            assert not state.write("counter", b"%d" % number)
        assert not state.write("removed", b"new")
        state.remove("removed")
        assert state.read("counter") is None
    assert written == [b"999"]
    assert state.names() == ["counter"]


def test_the_record_of_addresses_holds_no_address_back(tmp_path):
    address = parse_address("192.0.2.1")
    record = Ownership(str(tmp_path))
    with stalled(record.path):
        record.claim([(address, "kavip")])
        assert record.owns(address, "kavip")
    saved = Ownership(str(tmp_path))
    saved.load()
    assert saved.owns(address, "kavip")


@pytest.mark.slow
async def test_overrides_and_drains_that_a_start_could_not_read_apply_when_the_disk_returns(tmp_path):
    state = StateDirectory(str(tmp_path))
    old, new = (
        Override(action=Action.DRAIN, server="192.0.2.1"),
        Override(action=Action.DISABLE, server="192.0.2.2"),
    )
    store = OverrideStore(state, EventLog(), lambda _: None)
    store.put(old)
    await store.close(keep_table=False)
    drains = Drains(state)
    drains.change(ALL, Drain(by="ops"))
    await drains.close()

    store = OverrideStore(state, EventLog(), lambda _: None)
    drains = Drains(state)
    with stalled(tmp_path):
        await store.prepare(Config())
        await drains.load()
        store.put(new)
        assert not await store.is_saved()
    await until(
        lambda: ALL in drains.current and len(store.overrides.by_key) == 2 and not store.saver.has_failed
    )
    await until(lambda: b"192.0.2.1" in (tmp_path / "overrides.json").read_bytes())
    await store.close(keep_table=False)
    await drains.close()


async def test_a_tracked_file_keeps_its_value_and_is_read_again(tmp_path):
    path = tmp_path / "load"
    path.write_text("1")
    values = []
    watch = Watch(lambda _name, value: values.append(value), lambda _name, text: pytest.fail(text))
    watch.attach(asyncio.get_running_loop())
    watch.apply({"load": TrackFile("load", str(path))})
    await until(lambda: values)
    with stalled(path):
        path.write_text("2")
        watch.on_events()
        assert watch.value("load") == 1
    await until(lambda: values == [1, 2])
    watch.close()


def line(text):
    return LogLine(0.0, "info", text, text)


async def test_a_line_is_in_the_file_before_the_event_loop_goes_on(tmp_path, monkeypatch):
    monkeypatch.setattr(log_handlers, "LOOP_WAIT", PATIENCE, raising=False)
    path = tmp_path / "log"
    sink = LogFile(str(path), "json")
    disk.start(str(path), lambda: time.sleep(0.05))
    sink.write(line("a"))
    assert path.read_text() == "a\n"
    sink.close()


async def test_the_waits_for_a_slow_log_do_not_add_up(tmp_path, monkeypatch):
    now = [1000.0]

    def wait_in_vain(job, seconds):
        now[0] += seconds

    sink = LogFile(str(tmp_path / "log"), "json")
    with monkeypatch.context() as patch:
        patch.setattr(time, "monotonic", lambda: now[0])
        patch.setattr(disk.Job, "wait", wait_in_vain)
        for _ in range(100):
            sink.write(line("a"))
    sink.close()
    assert now[0] - 1000.0 == pytest.approx(log_handlers.LOOP_WAIT)


async def test_the_log_keeps_a_bounded_backlog_and_counts_the_rest(tmp_path, monkeypatch):
    monkeypatch.setattr(log_handlers, "MAX_BACKLOG", 2)
    path = tmp_path / "log"
    sink = LogFile(str(path), "json")
    with stalled(path):
        for text in "abcde":
            sink.write(line(text))
    sink.close()
    assert path.read_text() == "a\nb\n3 log lines were lost here\n"


async def test_a_full_log_is_a_problem_until_the_loss_is_written(tmp_path, monkeypatch):
    path = tmp_path / "log"
    sink = LogFile(str(path), "json")
    room = [4]
    write = os.write

    def write_until_full(descriptor, data):
        if descriptor != sink._writer.descriptor:
            return write(descriptor, data)
        if not room[0]:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        count = write(descriptor, data[: room[0]])
        room[0] -= count
        return count

    monkeypatch.setattr(log_handlers, "RETRY_INTERVAL", 0.01)
    monkeypatch.setattr(os, "write", write_until_full)
    with stalled(path):
        for text in ("a", "long", "lost"):
            sink.write(line(text))
    assert problems() == [("file_not_written", str(path))]
    room[0] = 1000
    await until(lambda: not problems())
    sink.close()
    assert path.read_text() == "a\nlo\n2 log lines were lost here\n"

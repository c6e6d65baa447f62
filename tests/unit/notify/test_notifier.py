"""Events become FIFO lines, scripts and mails."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import pytest
from until import until

from keepalive_py.config.model import Config, GlobalDefs, Mail, NotifyFifo, RealServer, VirtualServer
from keepalive_py.config.schema.value_types import Script
from keepalive_py.health.events import ServerDown, ServerUp, ServiceWithdrawn
from keepalive_py.health.verdict import Reason
from keepalive_py.net import Endpoint, Protocol
from keepalive_py.notify import notifier as notifier_module
from keepalive_py.notify.fifo import Fifo
from keepalive_py.notify.notifier import Notifier
from keepalive_py.notify.scripts import MAX_QUEUED_SCRIPTS, MAX_RUNNING, LaunchFailed
from keepalive_py.system import log, registry
from keepalive_py.system.accounts import Account

READER = Script(argv=("/bin/cat",), command="/bin/cat")
DOWN = Script(argv=("/bin/down",), command="/bin/down")
RS = RealServer(endpoint=Endpoint(ip_address("192.0.2.1"), 80), notify_down=DOWN, smtp_alert=True)
VS = VirtualServer(endpoint=Endpoint(ip_address("10.0.0.1"), 80), protocol=Protocol.TCP, real_servers=(RS,))
WENT_DOWN = ServerDown(at=0.0, reason=Reason.TIMEOUT, vs=VS, rs=RS)
WENT_UP = ServerUp(at=0.0, reason=Reason.RECOVERED, vs=VS, rs=RS, weight=1)
LINE = b"RS [192.0.2.1]:tcp:80 [10.0.0.1]:tcp:80 DOWN\n"


class Started:
    failure = ""
    was_held_up = False
    is_starting = False

    def __init__(self, script: Script, ended: Callable[[], None]) -> None:
        self.script, self.ended = script, ended
        self.signals: list[signal.Signals] = []

    def kill(self, number: signal.Signals) -> None:
        self.signals.append(number)
        asyncio.get_running_loop().call_soon(self.ended)


@pytest.fixture
def started() -> list[Started]:
    return []


@pytest.fixture
async def notifier(started: list[Started], said: list[str]) -> Notifier:
    def launch(script: Script, ended: Callable[[], None]) -> Started:
        if script.argv[0] == "/bin/nowhere":
            raise LaunchFailed("no such file")
        started.append(Started(script, ended))
        return started[-1]

    def account(user: str, group: str | None) -> Account:
        if user == "nosuch":
            raise LookupError(user)
        return Account(os.geteuid(), os.getegid())

    return Notifier(launch, account, lambda: 0.0)


def config(**settings: Any) -> Config:
    return Config(global_defs=GlobalDefs(**settings))


async def test_a_failed_reader_starts_again_only_if_it_is_still_safe(
    notifier, started, tmp_path, short_back_off
):
    objections = ["Unsafe permissions"]
    notifier.refusal_reason = lambda script: "".join(objections)
    await notifier.prepare(config(notify_fifo=NotifyFifo(path=str(tmp_path / "fifo"), script=READER)))
    started[0].failure = "exit status 1"
    started[0].ended()
    await until(lambda: "Unsafe permissions" in registry.current().problems()[0].evidence)
    assert len(started) == 1
    objections.clear()
    await until(lambda: len(started) == 2)
    await notifier.prepare(config())
    assert registry.current().problems() == []


async def test_a_full_fifo_is_one_problem_until_it_is_read(notifier, said, tmp_path, short_back_off):
    await notifier.prepare(config(notify_fifo=NotifyFifo(path=str(tmp_path / "fifo"))))
    for _ in range(3000):  # more than a pipe holds
        notifier.write_vrrp_line("x" * 99)
    assert ([each.kind for each in registry.current().problems()], len(said)) == (["fifo_full"], 1)
    assert notifier.status()["fifo_lines_lost"] > 0
    os.read(next(iter(notifier.fifos.values())).fifo.descriptor, 1 << 20)
    await until(lambda: not registry.current().problems())
    await notifier.close(keep_table=False)


def read(path: Path) -> bytes:
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    try:
        return os.read(descriptor, 9999)
    except BlockingIOError:
        return b""
    finally:
        os.close(descriptor)


async def test_an_event_runs_its_script_and_writes_to_both_fifos(
    notifier: Notifier, started: list[Started], tmp_path: Path
) -> None:
    both, own = tmp_path / "both", tmp_path / "own"
    settings = config(notify_fifo=NotifyFifo(str(both)), lvs_notify_fifo=NotifyFifo(str(own)))
    await notifier.prepare(settings)
    notifier.on_events([WENT_DOWN, WENT_UP])
    assert [each.script for each in started] == [DOWN]
    assert read(both) == read(own) == LINE + LINE.replace(b"DOWN", b"UP")


async def test_quorum_down_waits_behind_no_script_of_a_server(notifier, started):
    withdraw = Script(argv=("/bin/withdraw",), command="/bin/withdraw")
    stopped = ServiceWithdrawn(at=0.0, reason=Reason.STOP, vs=replace(VS, quorum_down=withdraw))
    notifier.on_events([*[WENT_DOWN] * (MAX_RUNNING + MAX_QUEUED_SCRIPTS + 1), stopped])
    assert [each.script for each in started] == [*[DOWN] * MAX_RUNNING, withdraw]
    assert notifier.status()["notify_scripts"] == MAX_RUNNING + 1


async def test_a_failure_with_one_event_does_not_lose_the_others(notifier, started):
    await notifier.prepare(config())
    broken = ServerDown(at=0.0, reason=Reason.TIMEOUT, vs=VS, rs=None)
    before = log.internal_errors[notifier.name]
    notifier.on_events([broken, WENT_DOWN])
    assert [each.script for each in started] == [DOWN]
    assert log.internal_errors.pop(notifier.name) == before + 1


async def test_one_path_for_both_is_written_once(notifier: Notifier, said: list[str], tmp_path: Path) -> None:
    path = tmp_path / "fifo"
    settings = config(notify_fifo=NotifyFifo(str(path)), lvs_notify_fifo=NotifyFifo(str(path)))
    await notifier.prepare(settings)
    notifier.on_events([WENT_DOWN])
    assert read(path) == LINE
    assert said == [f"notify FIFO {path} has been specified for global and LVS FIFO - ignoring LVS FIFO"]


async def test_the_reader_gets_the_path_as_last_argument(
    notifier: Notifier, started: list[Started], tmp_path: Path
) -> None:
    path = str(tmp_path / "fifo")
    await notifier.prepare(config(lvs_notify_fifo=NotifyFifo(path, script=READER)))
    assert started[0].script.argv == ("/bin/cat", path)


async def test_a_reload_leaves_a_fifo_that_is_configured_as_before(
    notifier: Notifier, started: list[Started], tmp_path: Path
) -> None:
    settings = config(lvs_notify_fifo=NotifyFifo(str(tmp_path / "fifo"), script=READER))
    await notifier.prepare(settings)
    notifier.on_events([WENT_DOWN])
    await notifier.prepare(settings)
    assert len([each for each in started if each.script.argv[0] == "/bin/cat"]) == 1
    assert read(tmp_path / "fifo") == LINE


async def test_a_reload_opens_a_fifo_that_was_replaced_anew(
    notifier: Notifier, started: list[Started], tmp_path: Path
) -> None:
    path = tmp_path / "fifo"
    settings = config(lvs_notify_fifo=NotifyFifo(str(path), script=READER))
    await notifier.prepare(settings)
    path.unlink()
    os.mkfifo(path)
    await notifier.prepare(settings)
    notifier.on_events([WENT_DOWN])
    assert read(path) == LINE
    assert [each.signals for each in started if each.script.argv[0] == "/bin/cat"] == [[signal.SIGTERM], []]


async def test_a_fifo_that_is_not_configured_any_more_goes_with_its_reader(
    notifier: Notifier, started: list[Started], said: list[str], tmp_path: Path
) -> None:
    path = tmp_path / "fifo"
    await notifier.prepare(config(lvs_notify_fifo=NotifyFifo(str(path), script=READER)))
    await notifier.prepare(config())
    assert not path.exists()
    assert started[0].signals == [signal.SIGTERM]
    await asyncio.sleep(0)
    assert said == []  # it was told to


async def test_a_reader_that_exits_is_logged(
    notifier: Notifier, started: list[Started], said: list[str], tmp_path: Path
) -> None:
    path = str(tmp_path / "fifo")
    await notifier.prepare(config(lvs_notify_fifo=NotifyFifo(path, script=READER)))
    started[0].ended()
    assert said == [f"notify fifo script of {path} terminated"]


@pytest.mark.parametrize(
    ("fifo", "words"),
    [
        (NotifyFifo("/nonexistent/fifo"), "Unable to create notify fifo /nonexistent/fifo"),
        (NotifyFifo("/run/x", user="nosuch"), "Invalid user/group for fifo /run/x - ignoring"),
    ],
)
async def test_a_fifo_that_cannot_be_opened_is_logged(
    notifier: Notifier, said: list[str], fifo: NotifyFifo, words: str
) -> None:
    await notifier.prepare(config(lvs_notify_fifo=fifo))
    notifier.on_events([WENT_DOWN])
    assert len(said) == 1
    assert said[0].startswith(words)


async def test_a_reader_that_cannot_start_leaves_the_fifo(
    notifier: Notifier, said: list[str], tmp_path: Path
) -> None:
    path = tmp_path / "fifo"
    missing = Script(argv=("/bin/nowhere",), command="/bin/nowhere")
    await notifier.prepare(config(lvs_notify_fifo=NotifyFifo(str(path), script=missing)))
    notifier.on_events([WENT_DOWN])
    assert read(path) == LINE
    assert said == ["Call of script /bin/nowhere failed: no such file"]


async def test_at_the_end_everything_is_closed(
    notifier: Notifier, started: list[Started], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "fifo"
    await notifier.prepare(config(lvs_notify_fifo=NotifyFifo(str(path), script=READER)))
    notifier.on_events([WENT_DOWN])
    monkeypatch.setattr(notifier_module, "STOP_TIMEOUT", 0.0)
    await notifier.close(keep_table=False)
    assert not path.exists()
    assert [each.signals for each in started] == [[signal.SIGTERM], [signal.SIGTERM]]


async def test_without_recipients_there_is_no_mail(notifier: Notifier) -> None:
    server = Endpoint(ip_address("192.0.2.25"), 25)
    await notifier.prepare(config(mail=Mail(server=server)))
    notifier.on_events([WENT_DOWN])
    assert not notifier.mailer.waiting


@pytest.mark.parametrize(("name", "starts"), [("keepalived", 2), ("keepalive-py", 1)])
async def test_a_reload_restarts_the_reader_only_as_keepalived_and_loses_no_line(
    notifier, started, tmp_path, monkeypatch, name, starts
):
    monkeypatch.setattr("sys.argv", [name])
    monkeypatch.setattr("keepalive_py.notify.kept_fifo.HANDLING_TIME", 0.0)
    settings = config(notify_fifo=NotifyFifo(str(tmp_path / "fifo"), script=READER))
    await notifier.prepare(settings)
    notifier.on_events([WENT_DOWN])  # unread at the reload

    await notifier.prepare(settings)
    notifier.on_events([WENT_UP])
    await until(lambda: len(started) == starts + 1)  # one is notify_down

    readers = [each for each in started if each.script is not DOWN]
    assert [reader.signals for reader in readers] == [[signal.SIGTERM], []][-starts:]
    assert notifier.fifos[settings.global_defs.notify_fifo].fifo.take_unread() == [
        LINE.decode(),
        LINE.decode().replace("DOWN", "UP"),
    ]
    await notifier.close(keep_table=False)


def test_a_line_that_the_reader_has_only_begun_is_taken_whole(tmp_path):
    lines = [f'INSTANCE "{name}" MASTER 100\n' for name in "ABC"]
    with contextlib.closing(Fifo(str(tmp_path / "fifo"), None)) as fifo:
        for line in lines:
            fifo.write(line)
        os.read(fifo.descriptor, len(lines[0]) + 5)

        assert fifo.take_unread() == lines[1:]

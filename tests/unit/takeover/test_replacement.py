"""The order of a takeover's steps, and of their undoing. All that they act on only records its calls."""

import contextlib
import os
import signal
from types import SimpleNamespace
from unittest.mock import MagicMock, call

import pytest

from keepalive_py.cli.takeover import replacement
from keepalive_py.cli.takeover.programs import KEEPALIVE_PY, KEEPALIVED_PROGRAM
from keepalive_py.errors import KeepaliveError

OLD_PROCESSES, OLD_READER, NEW_READER = [10, 11], 20, 21


@pytest.fixture
def host(monkeypatch, tmp_path):
    """Keepalived runs under systemd, as master of one instance and with one reader of a FIFO."""
    host = MagicMock()
    pid_file = tmp_path / "keepalived.pid"
    pid_file.write_text("10\n")
    host.old.configure_mock(program=KEEPALIVED_PROGRAM, pid=10, unit="keepalived.service", directory="/etc")
    host.old.processes.return_value = OLD_PROCESSES
    host.old.pid_files.return_value = [pid_file]
    host.plan = SimpleNamespace(
        old=host.old, new=KEEPALIVE_PY, is_forced=False, units=host.units, baseline=host.baseline,
        config=MagicMock(), command=["keepalive-py", "-D"], control="/run/control.sock",
        differences=lambda: ["options: none"], masters_without_address=list,
        fifo_readers=lambda running=None: [OLD_READER, NEW_READER] if running else [OLD_READER],
    )  # fmt: skip
    host.units.new = KEEPALIVE_PY.unit
    host.baseline.lost.return_value = []
    host.bridge.masters = {("eth0", 4, 7): "web"}
    for context in (host.bridge, host.units.ignoring_exits.return_value):
        context.__exit__.return_value = False
    replacements = {
        "Preparation": lambda *_, **__: host.plan,
        "VrrpBridge": lambda *_: host.bridge,
        "announced_takeover": contextlib.nullcontext,
        "find_running": lambda _: host.new,
        "has_ended": lambda _: False,
        "run": host.run,
        "send": lambda pids, number: host.send(sorted(pids), number),
    }
    for name, value in replacements.items():
        monkeypatch.setattr(replacement, name, value)
    return host


def take_over(host, **options):
    replacement.replace(host.old, KEEPALIVE_PY, [], **options)


def actions(host):
    questions = ("old.processes", "old.pid_files", "baseline.lost")
    names = [name for name, *_ in host.mock_calls]
    return [
        name for name in names if name not in questions and not name.endswith(("__bool__", "ignoring_exits"))
    ]


PAUSE = [
    "bridge.learn", "units.ignoring_exits().__enter__", "bridge.__enter__", "units.prepare",
    "old.set_watchdog", "old.stop", "send", "bridge.discard_received", "baseline.read_table",
]  # fmt: skip
TRIAL = ["run", "bridge.wait_replaced", "baseline.compare"]
UNDO = [
    "new.stop", "new.kill", "send", "units.stop_new", "baseline.restore", "bridge.restore_addresses", "send",
    "bridge.wait_recovered", "old.set_watchdog", "bridge.__exit__", "units.ignoring_exits().__exit__",
]  # fmt: skip


def test_the_old_program_is_killed_only_after_the_new_one_has_proved_itself(host, tmp_path):
    take_over(host)
    end = ["bridge.__exit__", "old.kill", "send", "units.finish", "units.ignoring_exits().__exit__"]
    assert actions(host) == PAUSE + TRIAL + end
    assert host.run.mock_calls == [call("systemctl", "start", KEEPALIVE_PY.unit)]
    assert host.send.mock_calls == [call([OLD_READER], signal.SIGSTOP), call([OLD_READER], signal.SIGKILL)]
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("failing", TRIAL)
def test_a_failed_step_is_undone_in_the_reverse_order(host, tmp_path, failing):
    host.configure_mock(**{f"{failing}.side_effect": KeepaliveError("it fails")})
    with pytest.raises(KeepaliveError, match="it fails"):
        take_over(host)
    assert actions(host) == PAUSE + TRIAL[: TRIAL.index(failing) + 1] + UNDO
    assert host.send.mock_calls[1:] == [
        call([NEW_READER], signal.SIGKILL),
        call([*OLD_PROCESSES, OLD_READER], signal.SIGCONT),
    ]
    assert host.old.set_watchdog.mock_calls == [call(replacement.MAX_PAUSE), call(None)]
    assert [path.name for path in tmp_path.iterdir()] == ["keepalived.pid"]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_undoes_it_and_a_second_one_does_not_stop_the_undoing(host, number):
    handler = signal.getsignal(number)
    for step in (host.bridge.wait_replaced, host.baseline.restore):
        step.side_effect = lambda: os.kill(os.getpid(), number)
    with pytest.raises(KeepaliveError, match="interrupted"):
        take_over(host)
    assert actions(host)[-len(UNDO) :] == UNDO
    assert signal.getsignal(number) is handler


def test_a_closed_terminal_does_not_stop_it(host):
    host.bridge.wait_replaced.side_effect = lambda: os.kill(os.getpid(), signal.SIGHUP)
    take_over(host)
    assert "units.finish" in actions(host)


def test_an_old_program_that_has_died_meanwhile_is_started_again(host, monkeypatch):
    monkeypatch.setattr(replacement, "has_ended", lambda pid: pid == 10)
    host.baseline.compare.side_effect = KeepaliveError("it differs")
    with pytest.raises(KeepaliveError):
        take_over(host)
    assert host.run.mock_calls[-1] == call("systemctl", "restart", "keepalived.service")


def test_a_dry_run_changes_nothing(host, capsys):
    take_over(host, is_dry_run=True)
    assert actions(host) == ["bridge.learn"]
    assert "  options: none\n" in capsys.readouterr().out


def test_what_the_configuration_lacks_needs_force(host):
    host.baseline.lost.return_value = ["address 192.0.2.1"]
    with pytest.raises(KeepaliveError, match="keepalive-py would lack address"):
        take_over(host)
    assert actions(host) == []
    host.plan.is_forced = True
    take_over(host, is_forced=True)
    assert "old.kill" in actions(host)
    assert "baseline.compare" not in actions(host)


def test_a_failure_after_the_kill_is_not_undone(host):
    host.units.finish.side_effect = OSError("read-only")
    with pytest.raises(KeepaliveError, match="has taken over, but check both units: read-only"):
        take_over(host)
    assert "new.kill" not in actions(host)


@pytest.mark.slow
def test_without_systemd_it_waits_until_the_table_is_in_sync(host, monkeypatch):
    host.plan.units = None
    host.bridge.masters = {}
    host.client.get.side_effect = [OSError(), {"table": {"in_sync": False}}, {"table": {"in_sync": True}}]
    monkeypatch.setattr(replacement, "Client", lambda _: host.client)
    take_over(host)
    assert host.run.mock_calls == [call("keepalive-py", "-D", directory="/etc")]
    assert actions(host)[5:10] == ["run", "client.get", "client.get", "client.get", "baseline.compare"]


@pytest.mark.parametrize("is_forced", [False, True])
def test_a_takeover_without_a_comparison_says_so(host, capsys, is_forced):
    host.plan.is_forced = is_forced
    take_over(host)
    assert ("not verified: " in capsys.readouterr().out) == is_forced

"""Settings of the process, and warnings when the kernel refuses them."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from keepalive_py.config.model import GlobalDefs
from keepalive_py.daemon.options import Options
from keepalive_py.system import process


@pytest.mark.parametrize(
    ("options", "settings", "mask"),
    [
        (Options(), GlobalDefs(), 0o177),
        (Options(), GlobalDefs(umask=0o22), 0o22),
        (Options(umask=0), GlobalDefs(umask=0o22), 0),
    ],
)
def test_the_command_line_s_umask_wins(
    options: Options, settings: GlobalDefs, mask: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    masks: list[int] = []
    monkeypatch.setattr(os, "umask", masks.append)
    monkeypatch.setattr(process, "NAME_FILE", os.devnull)
    process.OwnProcess(options, print).apply(settings)
    assert masks == [mask]


@pytest.mark.parametrize(
    ("settings", "name"),
    [
        (GlobalDefs(process_names=True), "keepalived_lvs"),
        (GlobalDefs(process_name="one", checker_process_name="two"), "two"),
        (GlobalDefs(process_name="a-name-that-is-too-long"), "a-name-that-is-"),
    ],
)
def test_the_name_that_ps_shows(
    settings: GlobalDefs, name: str, said: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "comm").touch()
    monkeypatch.setattr(process, "NAME_FILE", str(tmp_path / "comm"))
    process.set_name(settings, said.append)
    assert (tmp_path / "comm").read_text() == name
    assert said == []


def test_without_a_name_it_stays(tmp_path: Path, said: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process, "NAME_FILE", str(tmp_path / "comm"))
    process.set_name(GlobalDefs(), said.append)
    assert not (tmp_path / "comm").exists()


@pytest.fixture
def own(said: list[str], monkeypatch: pytest.MonkeyPatch) -> process.OwnProcess:
    monkeypatch.setattr(os, "umask", lambda mask: 0)
    monkeypatch.setattr(process, "NAME_FILE", os.devnull)
    monkeypatch.setattr(process, "threads", lambda: [0])
    return process.OwnProcess(Options(), said.append)


def test_scheduling_is_ours_and_not_the_scripts_and_ends_with_its_keywords(
    own: process.OwnProcess, said: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[object] = []
    monkeypatch.setattr(os, "setpriority", lambda *words: asked.append(words))
    monkeypatch.setattr(os, "sched_setaffinity", lambda *words: asked.append(words))
    monkeypatch.setattr(process, "set_scheduler", lambda *words: asked.append(words))
    settings = GlobalDefs(checker_priority=-5, checker_rt_priority=20, checker_cpu_affinity=(0, 1))
    for each in (GlobalDefs(), settings, settings, GlobalDefs()):
        own.apply(each)
    assert asked == [
        (os.PRIO_PROCESS, 0, -5),
        (os.SCHED_RR | os.SCHED_RESET_ON_FORK, 20),
        (0, (0, 1)),
        (os.PRIO_PROCESS, 0, os.getpriority(os.PRIO_PROCESS, 0)),
        (os.sched_getscheduler(0), os.sched_getparam(0).sched_priority),
        (0, tuple(sorted(os.sched_getaffinity(0)))),
    ]
    assert said == []


def test_refused_settings_are_warnings(
    own: process.OwnProcess, said: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def refused(*_words: object) -> None:
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(os, "setpriority", refused)
    monkeypatch.setattr(process, "lock_memory", refused)
    own.apply(GlobalDefs(checker_priority=-5, checker_no_swap=True))
    assert said == [
        "Unable to set the process priority to -5: [Errno 1] Operation not permitted",
        "Unable to lock the memory: [Errno 1] Operation not permitted",
    ]

"""What the change between two units writes, and what it asks of systemd."""

import contextlib
from types import SimpleNamespace

import pytest

from keepalive_py.cli.takeover import unit_switch
from keepalive_py.cli.takeover.unit_switch import UnitSwitch, replaced_unit

OLD, NEW = "keepalived.service", "keepalive-py.service"


@pytest.fixture
def host(commands, tmp_path, monkeypatch):
    """Both units have a control group. That of keepalived has a process that a script has started."""
    paths = {
        "RUNTIME_UNITS": tmp_path / "run",
        "ALIASES": tmp_path / "usr",
        "CONTROL_GROUPS": tmp_path / "cgroup",
        "LOCAL_UNITS": tmp_path / "etc",
        "START": tmp_path / "etc/ours.d/zz.conf",
        "SETTINGS": tmp_path / "etc/ours.d/00.conf",
        "ENVIRONMENT": tmp_path / "etc/ours.d/env",
    }
    for name, path in paths.items():
        monkeypatch.setattr(unit_switch, name, path)
    paths["LOCAL_UNITS"].mkdir()
    for unit, pids in ((OLD, "71\n"), (NEW, "")):
        (tmp_path / "cgroup" / unit).mkdir(parents=True)
        (tmp_path / "cgroup" / unit / "cgroup.procs").write_text(pids)
        commands.properties[unit, "ControlGroup"] = f"/{unit}"
        commands.properties[unit, "MainPID"] = "0"
    commands.install_unit(tmp_path, NEW, "")
    return SimpleNamespace(**{name.lower(): path for name, path in paths.items()}, unit_file=tmp_path / NEW)


def processes_of(host, unit):
    return (host.control_groups / unit / "cgroup.procs").read_text().split()


def test_systemd_ignores_both_programs_only_while_they_are_held(host, commands):
    commands.properties[OLD, "BoundBy"] = "helper.service stopped.service"
    commands.replies["is-active helper.service"] = (0, "active\n", "")
    commands.replies["is-active stopped.service"] = (3, "inactive\n", "")
    with UnitSwitch(OLD, NEW, {}).ignoring_exits():
        old, new = ((host.runtime_units / f"{unit}.d/zzz-takeover.conf").read_text() for unit in (OLD, NEW))
    assert ("Restart=no" in old, "PIDFile=" in old, "ExecStartPre=" in old) == (True, True, False)
    assert ("Restart=no" in new, "PIDFile=" in new, "ExecStartPre=" in new) == (True, False, True)
    assert list(host.runtime_units.iterdir()) == []
    assert commands.history == ["daemon-reload", "--no-block start helper.service"]


def test_keepalived_runs_its_hooks_in_a_rollback(host, commands):
    with UnitSwitch(NEW, OLD, {}).ignoring_exits():
        assert "ExecStartPre=" not in (host.runtime_units / f"{OLD}.d/zzz-takeover.conf").read_text()
    assert commands.history == ["daemon-reload"]


def test_prepared_files_are_removed_by_the_undo(host, commands):
    with contextlib.ExitStack() as undo:
        UnitSwitch(OLD, NEW, {host.start: "start", host.environment: "SECRET=1"}).prepare(undo)
        assert host.start.read_text() == "start"
        assert [path.stat().st_mode & 0o777 for path in (host.start, host.environment)] == [0o644, 0o600]
        assert commands.history == ["daemon-reload"]
    assert list(host.local_units.iterdir()) == []


def test_the_new_unit_gets_the_name_the_processes_and_the_start_at_boot(host, commands):
    commands.replies[f"is-enabled {OLD}"] = (0, "enabled\n", "")
    (host.local_units / OLD).write_text("the operator's own")
    targets = []
    commands.on_reload = lambda: targets.append((host.local_units / OLD).readlink().name)
    switch = UnitSwitch(OLD, NEW, {})
    assert switch.processes() == {71}
    switch.finish()
    assert processes_of(host, NEW) == ["71"]
    assert commands.history[:2] == [f"--no-reload enable {NEW}", f"--no-reload disable {OLD}"]
    assert commands.history[-2:] == [
        "--job-mode=ignore-dependencies stop keepalived-former.service",
        "reset-failed keepalived-former.service",
    ]
    assert targets == ["keepalived-former.service", NEW]
    assert (host.local_units / f"{OLD}.takeover").read_text() == "the operator's own"
    assert list(host.runtime_units.iterdir()) == []


@pytest.mark.parametrize("is_generated", [False, True])
def test_the_alias_is_outside_of_etc_unless_a_runtime_unit_would_hide_it(host, commands, is_generated):
    commands.properties["", "UnitPath"] = f"{host.local_units} {host.aliases}"
    if is_generated:
        host.runtime_units.mkdir()
        (host.runtime_units / OLD).touch()
    UnitSwitch(OLD, NEW, {}).finish()
    assert ((host.local_units if is_generated else host.aliases) / OLD).readlink() == host.unit_file
    assert not any("enable" in command for command in commands.history)


def test_an_instance_of_a_template_gets_no_alias(host, commands):
    commands.properties["keepalived@a.service", "MainPID"] = "0"
    UnitSwitch("keepalived@a.service", NEW, {}).finish()
    assert commands.history[0] == "--job-mode=ignore-dependencies stop keepalived@a.service"
    assert list(host.local_units.iterdir()) == []


def test_the_rollback_restores_the_operators_unit_and_removes_our_files(host, commands):
    (host.local_units / OLD).write_text("the operator's own")
    UnitSwitch(OLD, NEW, {}).finish()
    host.start.parent.mkdir()
    host.start.write_text("[Unit]\nX-Replaces=balancer.service\n")
    assert replaced_unit() == "balancer.service"
    back = UnitSwitch(NEW, OLD, {})
    back.prepare(contextlib.ExitStack())
    back.finish()
    assert [path.read_text() for path in host.local_units.iterdir()] == ["the operator's own"]
    assert commands.history[-1] == f"reset-failed {NEW}"
    assert replaced_unit() == OLD


@pytest.mark.parametrize("had_alias", [False, True])
def test_a_failed_rollback_leaves_the_alias_as_it_was(host, had_alias):
    if had_alias:
        UnitSwitch(OLD, NEW, {}).finish()
    with contextlib.ExitStack() as undo:
        UnitSwitch(NEW, OLD, {}).prepare(undo)
        assert not (host.local_units / OLD).is_symlink()
    assert (host.local_units / OLD).is_symlink() == had_alias


def test_what_the_scripts_of_a_failed_program_have_started_stays(host, commands):
    (host.control_groups / NEW / "cgroup.procs").write_text("99\n")
    commands.replies[f"stop {NEW}"] = (5, "", "not loaded")
    UnitSwitch(OLD, NEW, {}).stop_new()
    assert "99" in processes_of(host, OLD)
    assert commands.history[-1] == f"reset-failed {NEW}"

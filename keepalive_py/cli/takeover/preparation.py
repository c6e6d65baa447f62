"""Find out how the new program will run and what will differ. Nothing changes here."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

from keepalive_py.cli import options as command_line
from keepalive_py.cli.client import VARIABLE as CONTROL_VARIABLE
from keepalive_py.cli.config_test import DIALECT_NOTES
from keepalive_py.cli.output import print_diagnostics
from keepalive_py.cli.takeover.baseline import FORCE_HINT, Baseline
from keepalive_py.cli.takeover.programs import (
    KEEPALIVE_PY,
    KEEPALIVED_PROGRAM,
    Program,
    Running,
    find_pids,
    output_of,
    step,
)
from keepalive_py.cli.takeover.unit_files import ENVIRONMENT, HOOKS, SETTINGS, START, Unit, carried_files
from keepalive_py.cli.takeover.unit_switch import UnitSwitch, replaced_unit
from keepalive_py.cli.takeover.vrrp_facts import read_facts
from keepalive_py.config.language.diagnostics import Diagnostic
from keepalive_py.config.model import Config
from keepalive_py.daemon.keepalived_beside import vrrp_sockets
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.paths import RUN_DIR, control_name, paths
from keepalive_py.daemon.reload.loading import load
from keepalive_py.errors import KeepaliveError
from keepalive_py.notify.script_text import (
    addresses_keepalived,
    all_scripts,
    find_places,
    is_read_only,
    uses_its_program,
)
from keepalive_py.system.subprocesses import script_environment

__all__ = ["Preparation"]

# Exit statuses of `keepalived -t`: no errors, or only scripts without script security; lines that it ignores.
KEEPALIVED_USABLE, KEEPALIVED_IGNORES = (0, 6), 5
IGNORED_LINES: Final = ("unknown-keyword", "unknown-block", "not-implemented")  # codes of diagnostics
# systemd sets these for each start, and the options are already on the command line.
NOT_INHERITED: Final = re.compile(
    r"INVOCATION_ID|PIDFILE|(RUNTIME|STATE|CACHE|LOGS|CONFIGURATION)_DIRECTORY|DAEMON_ARGS|KEEPALIVED_OPTIONS"
    r"|KEEPALIVE_PY_STATE_DIRECTORY"
)


class Preparation:
    """`units` is None without systemd, and `baseline` on the way back. Raises KeepaliveError, OSError."""

    def __init__(self, old: Running, new: Program, extra: Sequence[str], *, is_forced: bool) -> None:
        if pids := find_pids(new):
            raise KeepaliveError(f"{new.name} (pid {pids[0]}) runs beside {old.program.name}: stop it first")
        self.old, self.new, self.is_forced = old, new, is_forced
        self.units: UnitSwitch | None = None
        self._notes: list[str] = []
        inherited = script_environment(old.environment()).items()
        self.environment = {name: value for name, value in inherited if not NOT_INHERITED.fullmatch(name)}
        try:
            self._prepare(extra)
        except (command_line.UsageError, ValueError) as error:
            raise KeepaliveError(f"the options for {new.name}: {error}") from None
        self.baseline = Baseline(old, self.config) if new is KEEPALIVE_PY else None

    def _prepare(self, extra: Sequence[str]) -> None:
        old, new = self.old, self.new
        ours = Unit.read(new.unit) if old.unit and new is KEEPALIVE_PY else None
        carried = new.arguments(old.words)
        if new is KEEPALIVE_PY and is_read_only(self.environment.get("TMPDIR", "/tmp")):
            carried.append(f"--dump-dir={RUN_DIR}")  # the comparison needs a dump
        self._arguments = [*carried, *(ours.arguments() if ours else ()), *extra]
        program = (*new.command, old.started_as()) if new is KEEPALIVE_PY else new.command
        self.command = [*program, *self._arguments]
        self.options = command_line.parse(self._arguments).options
        os.chdir(old.directory)
        search_path = filter(None, (self.environment.get("PATH"), os.environ.get("PATH")))
        os.environ.update(self.environment, PATH=":".join(search_path))  # the configuration may use them
        self.config = check_config(new, self._arguments, self.options, is_forced=self.is_forced)
        if vrrp_sockets() and not self.config.vrrp_instances:
            raise KeepaliveError(f"{old.program.name} runs VRRP, and {new.name} would not with these options")
        self.control = paths(self.options, self.config.global_defs).control
        if ours is not None:
            files = self._carry_over(Unit.read(old.unit), ours, [*program, *carried], extra)
            self.units = UnitSwitch(old.unit, new.unit, files)
        elif old.unit:
            self.units = UnitSwitch(old.unit, replaced_unit(), {})

    def _carry_over(self, old: Unit, ours: Unit, command: list[str], extra: Sequence[str]) -> dict[Path, str]:
        usual = output_of("systemctl", "show-environment").splitlines()
        variables = {key: value for key, value in self.environment.items() if f"{key}={value}" not in usual}
        if self.control not in (None, control_name()):
            variables[CONTROL_VARIABLE] = str(self.control)  # for ExecReload
        has_scripts = any(all_scripts(self.config)) or any(map(old.hooks, HOOKS))
        restarts = old.values("Restart")[-1:] not in ([], ["no"])
        stays_killed = not restarts and bool(find_places(all_scripts(self.config), addresses_keepalived))

        note = self._notes.append
        note(f"files: the options and settings of {old.name} are copied to {START.parent}")
        if variables:
            note(f"environment: {ENVIRONMENT.name} gets {', '.join(sorted(variables))}")
        for file in old.values("EnvironmentFile"):
            note(f"files: {file.removeprefix('-')} is no longer read")
        if has_scripts:
            note(f"rights: scripts keep those of {old.name}, so {SETTINGS.name} lifts the hardening")
        else:
            note("rights: there are no scripts, so the hardening applies, also to those that you add")
        if not old.values("Restart"):
            note("crash: systemd restarts the daemon" + ", but not after SIGKILL" * stays_killed)
        if any("kill" not in each for each in old.hooks("ExecReload")):
            note(f"reload: the commands in ExecReload of {old.name} no longer run")
        return carried_files(
            old, ours, command, extra, variables, has_scripts=has_scripts, stays_killed=stays_killed
        )

    def differences(self) -> Iterator[str]:
        """Yield one line for each thing that the operator should know."""
        units, baseline = self.units, self.baseline
        if units is None or baseline is not None:
            yield f"options: {shlex.join(self._arguments) or 'none'}"
        if units is None:
            yield f"boot: no unit runs {self.old.program.name}; change what starts it (docs/migration.md)"
        else:
            yield from self._unit_differences(units)
        yield from self._notes
        blocks = (*self.config.vrrp_instances.values(), *self.config.vrrp_groups.values())
        if self.config.global_defs.startup_script or any(any(each.scripts()) for each in blocks):
            yield "scripts: those for a start and for the present state run once more"
        if baseline is None:
            return
        had_kept = command_line.parse(self.old.words).options.keep_table
        if self.options.keep_table and not had_kept and self.config.virtual_servers:
            yield "stop: the IPVS table stays, because of --dont-release-ipvs"

        def is_unserved(line: str) -> bool:
            ways = "journalctl" if units and units.alias else r"journalctl|systemctl|service|init\.d|rc\.d"
            return uses_its_program(line) or (addresses_keepalived(line) and bool(re.search(ways, line)))

        for places in find_places(all_scripts(self.config), is_unserved).values():
            yield f"Warning: {places} needs keepalived's program, init script, journal or number of processes"
        if baseline.facts is None:
            yield "Warning: keepalived writes no dump, so each tracked script has to succeed"
        for name in baseline.lost():
            yield f"Warning: keepalived has {name}, which the configuration lacks or cannot use"
        yield from (f"table: {line}" for line in baseline.table_changes())

    def _unit_differences(self, units: UnitSwitch) -> Iterator[str]:
        boot = "starts at boot" if units.is_enabled else "is not enabled either"
        yield f"unit: {units.new} replaces {units.old}, and {boot}"
        if self.new is KEEPALIVED_PROGRAM:
            yield f"options: those of {units.new}, with its environment and rights"
        elif units.alias:
            yield f"names: the processes are named keepalived, and {units.alias} becomes an alias"
            yield f"log: `journalctl -u {self.new.name}` has the new lines"
        else:
            yield f"Warning: the name {units.old} cannot be kept; use {units.new}"
        for pid in sorted(units.processes() - {*self.old.processes(), *self.fifo_readers()}):
            with contextlib.suppress(OSError):
                name = Path(f"/proc/{pid}/comm").read_text(errors="replace").strip()
                yield f"process: {name} (pid {pid}) continues in {units.new}"

    def masters_without_address(self) -> list[str]:
        """Return the masters that only the dump shows. Their scripts claim the address, as in a cloud."""
        names = [name for name, each in self.config.vrrp_instances.items() if not each.virtual_addresses]
        facts = self.baseline.facts if self.baseline else None
        if names and self.baseline is None:
            with contextlib.suppress(KeepaliveError):
                facts = read_facts(self.old, self.config)
        return [name for name in names if facts and facts.get(f"vrrp_instance {name}") == "MASTER"]

    def fifo_readers(self, running: Running | None = None) -> list[int]:
        """Return the processes of the FIFO scripts of a program, by default the old one."""
        defs = self.config.global_defs
        fifos = (defs.notify_fifo, defs.vrrp_notify_fifo, defs.lvs_notify_fifo)
        return (running or self.old).readers_of({fifo.path for fifo in fifos if fifo and fifo.script})


def check_config(new: Program, arguments: Sequence[str], options: Options, *, is_forced: bool) -> Config:
    """Return the configuration. Raises KeepaliveError if the program cannot run it."""
    loaded = load(options)
    if loaded.config is None or loaded.lacks_a_file:
        print_diagnostics(loaded.diagnostics, sys.stderr)
        raise KeepaliveError("the configuration cannot be used")
    for line in dict.fromkeys(each.summary for each in loaded.diagnostics if each.code in IGNORED_LINES):
        step(f"Warning: {line}")
    for problem in loaded.left_out:
        step(f"Warning: {problem}")
    if new is KEEPALIVED_PROGRAM:
        if (
            "Keepalive_py"
            in subprocess.run([*new.command, "--version"], capture_output=True, text=True).stderr
        ):
            raise KeepaliveError("`keepalived` is a link to keepalive-py: install keepalived first")
        servers = (rs for vs in loaded.config.virtual_servers for rs in vs.real_servers)
        if any(check.alpha for rs in servers for check in rs.checks):
            step("Warning: keepalived takes servers with `alpha` out until their first check has passed")
        if loaded.config.global_defs.lvs_flush:
            raise KeepaliveError(
                "`lvs_flush` would empty the table at the start of keepalived: remove it first"
            )
        done = subprocess.run([*new.command, *arguments, "--config-test"], capture_output=True, text=True)
        is_alike = done.returncode == KEEPALIVED_IGNORES and are_known(done.stderr, loaded.diagnostics)
        if not (done.returncode in KEEPALIVED_USABLE or is_alike or is_forced):
            errors = done.stderr.strip()
            raise KeepaliveError(f"keepalived has errors in its configuration; {FORCE_HINT}:\n{errors}")
    return loaded.config


def are_known(complaints: str, diagnostics: Iterable[Diagnostic]) -> bool:
    """Return whether keepalived objects only to lines that are wrong here too, so that it loses nothing."""
    wrong = {
        (file, str(each.subject.line))
        for diagnostic in diagnostics
        for each in (diagnostic, *diagnostic.omitted)
        if each.subject and each.code not in DIALECT_NOTES
        for file in ("", each.subject.file)
    }
    return wrong.issuperset(re.findall(r"(?m)^\((?:(.+?): )?Line (\d+)\)", complaints))

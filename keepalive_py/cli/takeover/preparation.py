"""Find out how the new program will run and what will differ. Nothing on the host changes here.

In a takeover, the *old* program is keepalived and the *new* one is ours. With `--back` it is the reverse.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import shutil
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from keepalive_py.cli import options as command_line
from keepalive_py.cli.takeover.baseline import Baseline, servers_at_weight_zero
from keepalive_py.cli.takeover.config_check import check_config
from keepalive_py.cli.takeover.programs import (
    KEEPALIVE_PY,
    KEEPALIVED_PROGRAM,
    Program,
    Running,
    executable_of,
    find_pids,
    output_of,
)
from keepalive_py.cli.takeover.unit_files import ENVIRONMENT, HOOKS, SETTINGS, START, Unit, carried_files
from keepalive_py.cli.takeover.unit_switch import UnitSwitch, replaced_unit
from keepalive_py.cli.takeover.vrrp_facts import Facts, read_facts
from keepalive_py.client.api import VARIABLE as CONTROL_VARIABLE
from keepalive_py.config.schema.value_types import Script
from keepalive_py.daemon.keepalived_beside import vrrp_sockets
from keepalive_py.daemon.paths import RUN_DIR, control_name, paths
from keepalive_py.errors import KeepaliveError
from keepalive_py.notify.omega import ignored_omega
from keepalive_py.notify.script_text import (
    addresses_keepalived,
    all_scripts,
    find_locations,
    is_read_only,
    uses_its_program,
)
from keepalive_py.system.identity import KEEPALIVED
from keepalive_py.system.subprocesses import script_environment

__all__ = ["Preparation"]

# Variables of the old program that the new one does not get. systemd sets some anew for each start. The
# others hold options, which are already expanded on the command line that is copied.
NOT_INHERITED: Final = re.compile(
    r"INVOCATION_ID|PIDFILE|(RUNTIME|STATE|CACHE|LOGS|CONFIGURATION)_DIRECTORY|DAEMON_ARGS|KEEPALIVED_OPTIONS"
    r"|KEEPALIVE_PY_STATE_DIRECTORY"
)
RELEASE_IPVS: Final = "--release-ipvs"
# A script may address keepalived's unit with these tools, and would then miss our daemon. If our unit has
# keepalived's name as an alias, only journalctl fails.
FAIL_WITH_ALIAS: Final = r"journalctl"
FAIL_WITHOUT_ALIAS: Final = r"journalctl|systemctl|service|init\.d|rc\.d"
# `ip address add` or `ip route add`, also with options and abbreviated. Both fail for something that exists.
ADDS_BY_IP: Final = re.compile(r"\bip(?:\s+-\S+)*\s+(?:a|ad|add|addr|address|r|ro|route)\s+a(?:dd?)?\b")


class Preparation:
    """The plan of a takeover: the command of the new program, its configuration, and the units to switch.

    The constructor raises KeepaliveError or OSError if the takeover cannot work. It moves this process into
    the directory and environment of the old program, because the configuration may depend on them.

    `extra` are the operator's further options for the new program. `_prepare` sets these attributes:
    - `command`: the command line that starts the new program, and `options`, the same parsed.
    - `config`: the configuration as the new program will read it.
    - `control`: the path of keepalive-py's control socket with these options, or None.
    """

    def __init__(self, old: Running, new: Program, extra: Sequence[str], *, is_forced: bool) -> None:
        pids = find_pids(new)
        if pids:
            raise KeepaliveError(f"{new.name} (pid {pids[0]}) runs beside {old.program.name}: stop it first")
        self.old = old
        self.new = new
        self.is_forced = is_forced
        # None if systemd has not started the old program.
        self.units: UnitSwitch | None = None
        self._unit_notes: list[str] = []
        found = shutil.which(KEEPALIVED)
        self._keepalived_in_path = os.path.abspath(found) if found else ""
        inherited = script_environment(old.environment()).items()
        self.environment = {name: value for name, value in inherited if not NOT_INHERITED.fullmatch(name)}
        try:
            self._prepare(extra)
        except (command_line.UsageError, ValueError) as error:
            raise KeepaliveError(f"the options for {new.name}: {error}") from None
        # None for a return to keepalived.
        self.baseline = Baseline(old, self.config) if new is KEEPALIVE_PY else None

    def _prepare(self, extra: Sequence[str]) -> None:
        old = self.old
        new = self.new
        program = list(new.command)
        old_arguments = new.arguments(old.words)  # those of the old command line that `new` knows
        our_unit = None
        if new is KEEPALIVE_PY:
            # The first argument is the name under which our daemon runs (see `programs.UNDER_A_NAME`).
            program.append(old.started_as())
            if is_read_only(self.environment.get("TMPDIR", "/tmp")):
                old_arguments.append(f"--dump-dir={RUN_DIR}")  # The comparison needs a dump.
            if old.unit:
                our_unit = Unit.read(new.unit)
        unit_arguments = our_unit.arguments() if our_unit else []
        self._arguments = [*old_arguments, *unit_arguments, *extra]
        self.options = command_line.parse(self._arguments).options

        self._adopt_directory_and_environment()
        self.config = check_config(new, self._arguments, self.options, is_forced=self.is_forced)
        # Later options win. RELEASE_IPVS goes after the unit's --dont-release-ipvs to override it, and before
        # the operator's options, which have the last word.
        if self._would_lose_omega(unit_arguments):
            extra = [RELEASE_IPVS, *extra]
            self._arguments = [*old_arguments, *unit_arguments, *extra]
            self.options = command_line.parse(self._arguments).options
        self.command = [*program, *self._arguments]
        if vrrp_sockets() and not self.config.vrrp_instances:
            raise KeepaliveError(f"{old.program.name} runs VRRP, and {new.name} would not with these options")
        self.control = paths(self.options, self.config.global_defs).control

        if our_unit is not None:
            files = self._copy_unit_settings(Unit.read(old.unit), our_unit, [*program, *old_arguments], extra)
            self.units = UnitSwitch(old.unit, new.unit, files)
        elif old.unit:  # a return to keepalived, in the unit that ours has once replaced
            self.units = UnitSwitch(old.unit, replaced_unit(), {})

    def _would_lose_omega(self, unit_arguments: Sequence[str]) -> bool:
        """Tell whether `omega` works under the old program, but would not with the options of our unit.

        `omega` runs the down scripts when the daemon stops. It has no effect with --dont-release-ipvs.
        """
        if self._old_keeps_table() or not any(vs.omega for vs in self.config.virtual_servers):
            return False
        return command_line.parse(unit_arguments).options.keep_table

    def _old_keeps_table(self) -> bool:
        return command_line.parse(self.old.words).options.keep_table

    def _adopt_directory_and_environment(self) -> None:
        search_paths = [path for path in (self.environment.get("PATH"), os.environ.get("PATH")) if path]
        # The operator's PATH chooses the keepalived to return to.
        chosen = self._keepalived_in_path
        found = shutil.which(KEEPALIVED, path=":".join(search_paths))
        is_hidden = chosen and not _is_same_file(chosen, found)
        if self.new is KEEPALIVED_PROGRAM and is_hidden:
            search_paths.insert(0, os.path.dirname(chosen))
        os.chdir(self.old.directory)
        os.environ.update(self.environment, PATH=":".join(search_paths))

    def _copy_unit_settings(
        self, old: Unit, ours: Unit, command: list[str], extra: Sequence[str]
    ) -> dict[Path, str]:
        """Return the drop-ins and the environment file that give our unit the settings of keepalived's unit.

        Also store the notes about them that `differences` prints.
        """
        variables = self._variables_for_unit()
        has_scripts = any(all_scripts(self.config)) or any(map(old.hooks, HOOKS))
        # A script may kill keepalived to take the node out of service. Unless the old unit restarted it then,
        # our unit must not undo that by a restart either.
        is_restarted = old.last_value("Restart") not in ("", "no")
        stays_killed = not is_restarted and bool(
            find_locations(all_scripts(self.config), addresses_keepalived)
        )
        notes = _describe_copied_settings(old, variables, has_scripts=has_scripts, stays_killed=stays_killed)
        self._unit_notes = list(notes)
        return carried_files(
            old, ours, command, extra, variables, has_scripts=has_scripts, stays_killed=stays_killed
        )

    def _variables_for_unit(self) -> dict[str, str]:
        """Return the variables of the old program that systemd does not give to every unit."""
        systemd_defaults = output_of("systemctl", "show-environment").splitlines()
        variables = {
            key: value for key, value in self.environment.items() if f"{key}={value}" not in systemd_defaults
        }
        variables.pop("CREDENTIALS_DIRECTORY", None)  # our unit gets one of its own, with the same files
        if self.control not in (None, control_name()):  # there is a socket, but not at the default path
            variables[CONTROL_VARIABLE] = str(self.control)  # ExecReload needs it.
        return variables

    def differences(self) -> Iterator[str]:
        """Yield one line for each thing that the operator should know."""
        if self.units is None or self.new is KEEPALIVE_PY:
            yield f"options: {shlex.join(self._arguments) or 'none'}"
        if self.units is None:
            yield f"boot: no unit runs {self.old.program.name}; change what starts it (docs/migration.md)"
        else:
            yield from self._unit_differences(self.units)
        yield from self._unit_notes
        if any(self._scripts_for_start()):
            yield "scripts: those for a start and for the present state run once more"
        if self.baseline is not None:
            yield from self._differences_from_keepalived(self.baseline)
        else:
            for server in servers_at_weight_zero(self.config):
                yield (
                    f"Warning: {server} has weight 0, which keepalived may keep although the server is up;"
                    " return when it serves again, or set its weight with ipvsadm afterwards"
                )

    def _scripts_for_start(self) -> Iterator[Script]:
        """Yield the commands that a start may run, including each of a list (`a; b`)."""
        scripts = [self.config.global_defs.startup_script]
        for block in (*self.config.vrrp_instances.values(), *self.config.vrrp_groups.values()):
            scripts += block.scripts()
        scripts += [vs.quorum_up for vs in self.config.virtual_servers]
        for script in filter(None, scripts):
            yield from (command for command in (script, *script.then) if command.argv)

    def _differences_from_keepalived(self, baseline: Baseline) -> Iterator[str]:
        if self.options.keep_table and not self._old_keeps_table() and self.config.virtual_servers:
            yield "stop: the IPVS table stays, because of --dont-release-ipvs"
            for problem in ignored_omega(self.config, self.options):
                yield f"Warning: {problem}"
        elif RELEASE_IPVS in self._arguments:
            yield f"stop: the services are removed and `omega` runs its scripts, because of {RELEASE_IPVS}"
        for where in find_locations(all_scripts(self.config), self._needs_real_keepalived).values():
            yield f"Warning: {where} needs keepalived's program, init script, journal or number of processes"
        for where in find_locations(self._scripts_for_start(), _adds_by_ip).values():
            yield (
                f"Warning: {where} runs again, and `ip` fails to add what exists, which `status` reports;"
                " use `ip address replace` or `ip route replace`"
            )
        program = executable_of(self.old.pid).removesuffix(" (deleted)")
        if program and not _is_same_file(program, self._keepalived_in_path):
            yield (
                f"return: PATH does not lead to {program}, so go back with"
                f" `PATH={shlex.quote(os.path.dirname(program))}:$PATH keepalive-ctl takeover --back`"
            )
        if baseline.facts is None:
            yield "Warning: keepalived writes no dump, so each tracked script has to succeed"
        for name in baseline.lost():
            yield f"Warning: keepalived has {name}, which the configuration lacks or cannot use"
        for change in baseline.table_changes():
            yield f"table: {change}"

    def _needs_real_keepalived(self, line: str) -> bool:
        """Return whether a line of a script will fail although our processes are named keepalived."""
        if uses_its_program(line):
            return True
        has_alias = self.units is not None and bool(self.units.alias)
        failing_tools = FAIL_WITH_ALIAS if has_alias else FAIL_WITHOUT_ALIAS
        return addresses_keepalived(line) and re.search(failing_tools, line) is not None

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
        started_by_scripts = units.processes() - {*self.old.processes(), *self.fifo_readers()}
        for pid in sorted(started_by_scripts):
            with contextlib.suppress(OSError):
                name = Path(f"/proc/{pid}/comm").read_text(errors="replace").strip()
                yield f"process: {name} (pid {pid}) continues in {units.new}"

    def masters_without_address(self) -> list[str]:
        """Return the VRRP instances that are master but have no virtual address.

        Their scripts claim the address in another way, as in a cloud. So their state cannot be seen on the
        interfaces, and comes from the old program's dump.
        """
        instances = self.config.vrrp_instances
        names = [name for name, instance in instances.items() if not instance.virtual_addresses]
        if not names:
            return []
        facts = self._facts_of_old()
        return [name for name in names if facts.get(f"vrrp_instance {name}") == "MASTER"]

    def _facts_of_old(self) -> Facts:
        """Return the VRRP state from the old program's dump, or {} if it writes none."""
        if self.baseline is not None:
            return self.baseline.facts or {}
        try:
            return read_facts(self.old, self.config)
        except KeepaliveError:
            return {}

    def fifo_readers(self, running: Running | None = None) -> list[int]:
        """Return the processes of the FIFO scripts of a program, by default the old one."""
        defs = self.config.global_defs
        fifos = (defs.notify_fifo, defs.vrrp_notify_fifo, defs.lvs_notify_fifo)
        return (running or self.old).readers_of({fifo.path for fifo in fifos if fifo and fifo.script})


def _is_same_file(one: str, other: str | None) -> bool:
    try:
        return os.path.samefile(one, other or "")
    except OSError:
        return False


def _adds_by_ip(line: str) -> bool:
    return ADDS_BY_IP.search(line) is not None


def _describe_copied_settings(
    old: Unit, variables: Mapping[str, str], *, has_scripts: bool, stays_killed: bool
) -> Iterator[str]:
    """Yield the operator's notes on what our unit takes from the unit `old`, and what it does not."""
    yield f"files: the options and settings of {old.name} are copied to {START.parent}"
    if variables:
        yield f"environment: {ENVIRONMENT.name} gets {', '.join(sorted(variables))}"
    for file in old.values("EnvironmentFile"):
        yield f"files: {file.removeprefix('-')} is no longer read"
    if has_scripts:
        yield f"rights: scripts keep those of {old.name}, so {SETTINGS.name} lifts the hardening"
    else:
        yield "rights: there are no scripts, so the hardening applies, also to those that you add"
    if not old.values("Restart"):
        exception = ", but not after SIGKILL" if stays_killed else ""
        yield f"crash: systemd restarts the daemon{exception}"
    # A `kill` is taken for the usual SIGHUP, which our own reload replaces.
    if any("kill" not in command for command in old.hooks("ExecReload")):
        yield f"reload: the commands in ExecReload of {old.name} no longer run"

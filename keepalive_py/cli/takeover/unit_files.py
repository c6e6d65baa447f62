"""Read systemd units, and write the drop-ins that give our unit the settings of keepalived's unit.

To carry a setting means to copy it from keepalived's unit to ours. There are three files: SETTINGS has the
carried settings, START the commands, and ENVIRONMENT the variables.
"""

from __future__ import annotations

import contextlib
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from keepalive_py.cli.input_files import BUNDLED_TEMPLATES
from keepalive_py.cli.takeover.programs import KEEPALIVE_PY, output_of
from keepalive_py.errors import KeepaliveError
from keepalive_py.sources.quoting import unit_word
from keepalive_py.sources.template import rendered

__all__ = ["ENVIRONMENT", "HOOKS", "LOCAL_UNITS", "SETTINGS", "START", "Unit", "carried_files", "show"]

LOCAL_UNITS: Final = Path("/etc/systemd/system")
# Drop-ins apply in the order of their names. Those of keepalived's unit apply to ours too, once ours has its
# name as an alias. SETTINGS sorts first, so that the operator's drop-ins can override it. START sorts last,
# so that no drop-in can make the unit start keepalived again.
SETTINGS: Final = LOCAL_UNITS / f"{KEEPALIVE_PY.unit}.d/00-takeover.conf"
START: Final = SETTINGS.with_name("zz-takeover.conf")
ENVIRONMENT: Final = SETTINGS.with_name("takeover.env")
# The drop-in of keepalive-py-keepalived adds keepalived's options, which a takeover copies itself.
OF_LINKS: Final = "0-keepalived.conf"
HEADING: Final = "# Written by `keepalive-ctl takeover`. `keepalive-ctl takeover --back` removes it."

HOOKS: Final = ("ExecStartPre", "ExecStartPost", "ExecStop", "ExecStopPost")
# Keys that are not copied as they are. They describe keepalived itself, or START and ENVIRONMENT replace
# them.
NOT_CARRIED: Final = frozenset({
    "Description", "Documentation", "SourcePath", "Type", "NotifyAccess", "BusName", "PIDFile",
    "GuessMainPID", "RemainAfterExit", "ExecStart", "ExecReload", "Environment", "EnvironmentFile", *HOOKS,
})  # fmt: skip
# The daemon in an ExecStart line, under any of its names.
OUR_PROGRAM: Final = re.compile(
    r"(?<!\S)(?:\S*/)?(?:keepalive-py|keepalived|python\S* .*?-m keepalive_py)(?!\S)"
)


def show(unit: str, name: str) -> str:
    """Return a property of a unit, or with "" of systemd itself. Raises KeepaliveError."""
    command = ["systemctl", "show", f"--property={name}"]
    if unit:
        command.append(unit)
    return output_of(*command).strip().partition("=")[2]


class Setting(NamedTuple):
    """One line `KEY=VALUE` of a unit."""

    section: str
    key: str
    value: str


@dataclass(frozen=True, slots=True)
class Unit:
    """A systemd unit with the settings of its file and its drop-ins, in the order in which they apply."""

    name: str
    file: str
    settings: tuple[Setting, ...]

    @classmethod
    def read(cls, name: str) -> Unit:
        """Read the unit, without what an earlier takeover wrote. Raises KeepaliveError, OSError."""
        if show(name, "LoadState") != "loaded":
            raise KeepaliveError(f"{name} is not installed, or masked (docs/operations.md has the steps)")
        file = show(name, "FragmentPath")
        drop_ins = show(name, "DropInPaths").split()
        paths = [path for path in map(Path, (file, *drop_ins)) if path not in (SETTINGS, START)]
        paths = [path for path in paths if path.name != OF_LINKS]
        return cls(name, file, tuple(_read_settings(paths)))

    def values(self, key: str) -> list[str]:
        """Return the values of a key that may be repeated. An empty value drops those before it."""
        values: list[str] = []
        for setting in self.settings:
            if setting.key != key:
                continue
            if setting.value:
                values.append(setting.value)
            else:
                values.clear()
        return values

    def last_value(self, key: str) -> str:
        """Return the value that counts for a key that has only one, or "" if it is not set."""
        values = self.values(key)
        return values[-1] if values else ""

    def hooks(self, key: str) -> list[str]:
        """Return the commands of a key such as ExecStartPre.

        Calls of keepalived's init script are left out, because that script would call systemd again.
        """
        return [command for command in self.values(key) if "init.d/keepalived" not in command]

    def carried(self, section: str) -> list[str]:
        """Return the lines of a section that our unit takes as they are."""
        return [
            f"{setting.key}={setting.value}"
            for setting in self.settings
            if setting.section == section and setting.key not in NOT_CARRIED
        ]

    def around_program(self) -> tuple[str, str]:
        """Return the text of ExecStart before and after the daemon. Raises KeepaliveError.

        `/usr/bin/nice /usr/sbin/keepalived -n` gives "/usr/bin/nice " and " -n".
        """
        parts = OUR_PROGRAM.split(self.last_value("ExecStart"), maxsplit=1)
        if len(parts) != 2:
            raise KeepaliveError(f"ExecStart of {self.name} must name the program {KEEPALIVE_PY.name}")
        return parts[0], parts[1]

    def environment(self) -> dict[str, str]:
        """Return the variables of the unit and its files. Raises ValueError for a quote without its end."""
        assignments: list[str] = []
        for value in self.values("Environment"):
            assignments += shlex.split(value)
        for file in self.values("EnvironmentFile"):
            with contextlib.suppress(FileNotFoundError):
                assignments += map(_unquoted, _logical_lines(Path(file.removeprefix("-"))))
        variables = {}
        for assignment in assignments:
            name, _, value = assignment.partition("=")
            variables[name.strip()] = value.strip()
        return variables

    def arguments(self) -> list[str]:
        """Return the options with which the unit starts the daemon. Raises KeepaliveError, ValueError."""
        variables = self.environment()
        _before, after = self.around_program()
        expanded = re.sub(r"\$\{?(\w+)\}?", lambda reference: variables.get(reference[1], ""), after)
        return shlex.split(expanded)


def _read_settings(paths: Iterable[Path]) -> Iterator[Setting]:
    section = ""
    for path in paths:
        for line in _logical_lines(path):
            key, equals_sign, value = line.partition("=")
            if equals_sign:
                yield Setting(section, key.strip(), value.strip())
            else:
                section = line.strip("[]")


def _logical_lines(path: Path) -> list[str]:
    """Return the lines without comments and empty ones. A final backslash continues a line."""
    text = path.read_text(errors="surrogateescape")
    text = re.sub(r"(?m)^\s*[#;].*\n?", "", text)
    text = text.replace("\\\n", " ")
    return [line.strip() for line in text.splitlines() if line.strip()]


def _unquoted(assignment: str) -> str:
    """Remove the quotes of a value in a file of variables. Raises ValueError."""
    if re.match(r"\w+ *= *[\"']", assignment):
        return " ".join(shlex.split(assignment))
    return assignment


def carried_files(
    old: Unit,
    ours: Unit,
    command: Sequence[str],
    extra: Sequence[str],
    environment: Mapping[str, str],
    *,
    has_scripts: bool,
    stays_killed: bool,
) -> dict[Path, str]:
    """Return the texts of the three files, by path. Raises KeepaliveError, ValueError.

    With them, the unit `ours` has the settings of `old`, and starts `command`, followed by its own options
    and `extra`. With `has_scripts`, its hardening is lifted, so that scripts keep their rights. With
    `stays_killed`, systemd does not restart the daemon after a script has killed it by SIGKILL.
    """
    lines_by_file = {
        ENVIRONMENT: _environment_lines(environment),
        SETTINGS: _settings_lines(old, has_scripts=has_scripts, stays_killed=stays_killed),
        START: _start_lines(old, ours, command, extra),
    }
    return {path: "\n".join((HEADING, *lines, "")) for path, lines in lines_by_file.items()}


def _environment_lines(environment: Mapping[str, str]) -> list[str]:
    lines = []
    for name, value in environment.items():
        escaped = re.sub(r'["\\`$]', r"\\\g<0>", value)
        lines.append(f'{name}="{escaped}"')
    return lines


def _settings_lines(old: Unit, *, has_scripts: bool, stays_killed: bool) -> list[str]:
    lines = ["[Unit]", *old.carried("Unit")]
    if has_scripts:
        rights = rendered(str(BUNDLED_TEMPLATES / "script-rights.conf.j2"), values=None, node="").text
        lines.append(rights.strip())  # It begins the section [Service].
    else:
        lines.append("[Service]")
    if stays_killed:
        lines.append("RestartPreventExitStatus=SIGKILL")
    return [*lines, *old.carried("Service")]


def _start_lines(old: Unit, ours: Unit, command: Sequence[str], extra: Sequence[str]) -> list[str]:
    # systemd ignores keys that begin with X-. `takeover --back` reads this one to find the unit to return to.
    lines = ["[Unit]", f"X-Replaces={old.name}", "[Service]", "Type=notify", "PIDFile="]
    if not old.values("SyslogIdentifier"):
        lines.append("SyslogIdentifier=keepalived")

    before, after = ours.around_program()
    values_by_key = {
        "EnvironmentFile": [str(ENVIRONMENT), *ours.values("EnvironmentFile")],
        "ExecStart": [f"{before}{_words(command)}{after} {_words(extra)}".strip()],
        "ExecReload": ours.values("ExecReload"),
    }
    for key in HOOKS:
        values_by_key[key] = [*ours.values(key), *old.hooks(key)]
    for key, values in values_by_key.items():
        if values:
            lines.append(f"{key}=")  # That drops the values of earlier files.
            lines += [f"{key}={value}" for value in values]
    return lines


def _words(words: Iterable[str]) -> str:
    return " ".join(map(unit_word, words))

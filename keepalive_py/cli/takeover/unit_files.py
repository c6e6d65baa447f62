"""What systemd knows of a unit, and the files with which our unit continues that of keepalived."""

from __future__ import annotations

import contextlib
import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from keepalive_py.cli.input_files import BUNDLED_TEMPLATES
from keepalive_py.cli.takeover.programs import KEEPALIVE_PY, output_of
from keepalive_py.errors import KeepaliveError
from keepalive_py.sources.quoting import unit_word
from keepalive_py.sources.template import rendered

__all__ = ["ENVIRONMENT", "HOOKS", "LOCAL_UNITS", "SETTINGS", "START", "Unit", "carried_files", "show"]

LOCAL_UNITS: Final = Path("/etc/systemd/system")
# Drop-ins apply in the order of their names, and those of keepalived's unit apply through the alias. The
# operator's own may override the settings, but none may start keepalived.
SETTINGS: Final = LOCAL_UNITS / f"{KEEPALIVE_PY.unit}.d/00-takeover.conf"
START: Final = SETTINGS.with_name("zz-takeover.conf")
ENVIRONMENT: Final = SETTINGS.with_name("takeover.env")
HEADING: Final = "# Written by `keepalive-ctl takeover`. `keepalive-ctl takeover --back` removes it."

HOOKS: Final = ("ExecStartPre", "ExecStartPost", "ExecStop", "ExecStopPost")
NOT_CARRIED: Final = frozenset({
    "Description", "Documentation", "SourcePath", "Type", "NotifyAccess", "BusName", "PIDFile",
    "GuessMainPID", "RemainAfterExit", "ExecStart", "ExecReload", "Environment", "EnvironmentFile", *HOOKS,
})  # fmt: skip
OUR_PROGRAM: Final = re.compile(
    r"(?<!\S)(?:\S*/)?(?:keepalive-py|keepalived|python\S* .*?-m keepalive_py)(?!\S)"
)


def show(unit: str, name: str) -> str:
    """Return a property of a unit, or with "" of systemd itself. Raises KeepaliveError."""
    line = output_of("systemctl", "show", f"--property={name}", *filter(None, [unit]))
    return line.strip().partition("=")[2]


@dataclass(frozen=True, slots=True)
class Unit:
    """`lines` are section, key and value, from its file and its drop-ins."""

    name: str
    file: str
    lines: tuple[tuple[str, str, str], ...]

    @classmethod
    def read(cls, name: str) -> Unit:
        """Leave out what an earlier takeover wrote. Raises KeepaliveError, OSError."""
        if show(name, "LoadState") != "loaded":
            raise KeepaliveError(f"{name} is not installed, or masked (docs/operations.md has the steps)")
        file, section, lines = show(name, "FragmentPath"), "", []
        for path in map(Path, (file, *show(name, "DropInPaths").split())):
            for line in () if path in (SETTINGS, START) else _logical_lines(path):
                key, is_setting, value = line.partition("=")
                if is_setting:
                    lines.append((section, key.strip(), value.strip()))
                else:
                    section = line.strip("[]")
        return cls(name, file, tuple(lines))

    def values(self, key: str) -> list[str]:
        """Return the values of a list, which an empty one resets."""
        values: list[str] = []
        for _, name, value in self.lines:
            if name == key:
                values = [*values, value] if value else []
        return values

    def hooks(self, key: str) -> list[str]:
        """Return the commands around the daemon. An init script would call systemd again."""
        return [each for each in self.values(key) if "init.d/keepalived" not in each]

    def carried(self, section: str) -> list[str]:
        return [f"{key}={value}" for at, key, value in self.lines if at == section and key not in NOT_CARRIED]

    def around_program(self) -> tuple[str, str]:
        """Return the text of ExecStart before and after the daemon. Raises KeepaliveError."""
        parts = OUR_PROGRAM.split("".join(self.values("ExecStart")[-1:]), maxsplit=1)
        if len(parts) != 2:
            raise KeepaliveError(f"ExecStart of {self.name} must name the program {KEEPALIVE_PY.name}")
        return parts[0], parts[1]

    def environment(self) -> dict[str, str]:
        """Raises ValueError for a quote without its end."""
        lines = [word for value in self.values("Environment") for word in shlex.split(value)]
        for file in self.values("EnvironmentFile"):
            with contextlib.suppress(FileNotFoundError):
                for line in _logical_lines(Path(file.removeprefix("-"))):
                    lines.append(" ".join(shlex.split(line)) if re.match(r"\w+ *= *[\"']", line) else line)
        return {name.strip(): value.strip() for name, _, value in (line.partition("=") for line in lines)}

    def arguments(self) -> list[str]:
        """Return the options with which the unit starts the daemon. Raises KeepaliveError, ValueError."""
        variables = self.environment()
        text = re.sub(r"\$\{?(\w+)\}?", lambda name: variables.get(name[1], ""), self.around_program()[1])
        return shlex.split(text)


def _logical_lines(path: Path) -> list[str]:
    text = re.sub(r"(?m)^\s*[#;].*\n?", "", path.read_text(errors="surrogateescape")).replace("\\\n", " ")
    return list(filter(None, map(str.strip, text.splitlines())))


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
    """Return the files that make `ours` run `command`, its own options and `extra` as `old` ran keepalived.
    `stays_killed`: systemd does not undo the SIGKILL of a script. Raises KeepaliveError, ValueError."""
    rights = rendered(str(BUNDLED_TEMPLATES / "script-rights.conf.j2"), None, "").text
    settings = ["[Unit]", *old.carried("Unit"), rights.strip() if has_scripts else "[Service]"]
    settings += [*["RestartPreventExitStatus=SIGKILL"] * stays_killed, *old.carried("Service")]

    before, after = ours.around_program()
    lists = {
        "EnvironmentFile": [str(ENVIRONMENT), *ours.values("EnvironmentFile")],
        "ExecStart": [f"{before}{_words(command)}{after} {_words(extra)}".strip()],
        "ExecReload": ours.values("ExecReload"),
        **{key: [*ours.values(key), *old.hooks(key)] for key in HOOKS},
    }
    start = ["[Unit]", f"X-Replaces={old.name}", "[Service]", "Type=notify", "PIDFile="]
    start += ["SyslogIdentifier=keepalived"] * (not old.values("SyslogIdentifier"))
    start += [f"{key}={value}" for key, values in lists.items() if values for value in ("", *values)]

    escaped = {name: re.sub(r'["\\`$]', r"\\\g<0>", value) for name, value in environment.items()}
    variables = [f'{name}="{value}"' for name, value in escaped.items()]
    files = {ENVIRONMENT: variables, SETTINGS: settings, START: start}
    return {path: "\n".join((HEADING, *lines, "")) for path, lines in files.items()}


def _words(words: Iterable[str]) -> str:
    return " ".join(map(unit_word, words))

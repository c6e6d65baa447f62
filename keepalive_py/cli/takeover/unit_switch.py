"""Change from one systemd unit to the other, together with the name keepalived.service."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from keepalive_py.cli.takeover.programs import ASIDE, KEEPALIVE_PY, KEEPALIVED_PROGRAM, run, wait_until
from keepalive_py.cli.takeover.unit_files import ENVIRONMENT, LOCAL_UNITS, SETTINGS, START, show
from keepalive_py.errors import KeepaliveError
from keepalive_py.system.atomic_write import write_atomic, write_setting

__all__ = ["UnitSwitch", "replaced_unit"]

RUNTIME_UNITS: Final = Path("/run/systemd/system")
# `systemctl enable` refuses an alias in /etc, and `disable` removes it. Neither happens here.
ALIASES: Final = Path("/usr/local/lib/systemd/system")
CONTROL_GROUPS: Final = Path("/sys/fs/cgroup")
PLACEHOLDER: Final = "keepalived-former.service"
# A unit whose daemon is killed stays active: systemd neither restarts it, nor cleans up, nor ends the other
# processes or the units that are bound to it.
INERT: Final = """[Service]
Restart=no
SuccessExitStatus=SIGKILL
RemainAfterExit=yes
KillMode=process
ExecStop=
ExecStopPost=
"""
# Both belong to the new program now. systemd 219 ignores an empty PIDFile=, and would adopt that program.
OF_THE_OLD: Final = "PIDFile=/run/keepalived-former.pid\nRuntimeDirectory=\n"
WITHOUT_HOOKS: Final = "ExecStartPre=\nExecStartPost=\n"  # they have run when keepalived started


def replaced_unit() -> str:
    """Return the unit that ours has taken over from."""
    with contextlib.suppress(FileNotFoundError):
        if named := re.search(r"(?m)^X-Replaces=(\S+)", START.read_text(errors="replace")):
            return named[1]
    return KEEPALIVED_PROGRAM.unit


class UnitSwitch:
    """`files` are those for our unit, if it is the new one. All methods raise KeepaliveError and OSError."""

    def __init__(self, old: str, new: str, files: Mapping[Path, str]) -> None:
        self.old, self.new, self.files = old, new, files
        self.is_enabled = _holds("is-enabled", old)
        self.bound = [each for each in show(old, "BoundBy").split() if _holds("is-active", each)]
        self._is_back = new != KEEPALIVE_PY.unit
        name = new if self._is_back else old
        self.alias = "" if "@" in name else name  # systemd gives an instance's name only to another instance
        self._group = show(old, "ControlGroup")

    def processes(self) -> set[int]:
        """Return those of the old unit."""
        return {int(pid) for file in _process_lists(self._group).values() for pid in file.read_text().split()}

    @contextlib.contextmanager
    def held(self) -> Iterator[None]:
        """Keep systemd from reacting to the end of either program."""
        texts = {self.old: OF_THE_OLD, self.new: "" if self._is_back else WITHOUT_HOOKS}
        files = {RUNTIME_UNITS / f"{unit}.d/zzz-takeover.conf": INERT + text for unit, text in texts.items()}
        try:
            for file, text in files.items():
                _write(file, text)
            yield
        finally:
            for file in files:
                _remove(file)
            _reload()
            if self.bound:
                run("systemctl", "--no-block", "start", *self.bound)

    def prepare(self, undo: contextlib.ExitStack) -> None:
        """Make the new unit ready for its start."""
        for file, text in self.files.items():
            undo.callback(_remove, file)
            _write(file, text)
        if self._is_back and self._remove_alias():
            undo.callback(self._create_alias)
        _reload()

    def stop_new(self) -> None:
        """End a unit that has not taken over. What its scripts have started stays."""
        _move_processes(show(self.new, "ControlGroup"), self._group)
        _stop(self.new)

    def finish(self) -> None:
        """Retire the old unit, whose daemon was killed."""
        wait_until(lambda: show(self.old, "MainPID") == "0", f"the end of {self.old}")
        _move_processes(self._group, show(self.new, "ControlGroup"))
        if self.is_enabled:
            run("systemctl", "--no-reload", "enable", self.new)
            run("systemctl", "--no-reload", "disable", self.old)
        if self.alias and not self._is_back:
            self._create_alias()
        else:
            _stop(self.old)
        for file in (START, SETTINGS, ENVIRONMENT) if self._is_back else ():
            _remove(file)

    def _create_alias(self) -> None:
        """In a reload, systemd can give a running unit the saved state of its new alias. So the alias first
        names another unit, which takes that state."""
        local = link = LOCAL_UNITS / self.alias
        if str(ALIASES) in show("", "UnitPath").split() and not (RUNTIME_UNITS / self.alias).exists():
            with contextlib.suppress(OSError):  # /usr may be read-only
                ALIASES.mkdir(parents=True, exist_ok=True)
                link = ALIASES / self.alias if os.access(ALIASES, os.W_OK) else local
        for path in {local, link}:
            if os.path.lexists(path):
                path.rename(f"{path}{ASIDE}")
        placeholder = RUNTIME_UNITS / PLACEHOLDER
        _write(placeholder, f"{INERT}ExecStart=/bin/false\n")
        for target in (str(placeholder), show(KEEPALIVE_PY.unit, "FragmentPath")):
            link.unlink(missing_ok=True)
            link.symlink_to(target)
            _reload()
        _stop(PLACEHOLDER)
        placeholder.unlink()

    def _remove_alias(self) -> bool:
        """Return whether there was one."""
        was_there = False
        for path in (LOCAL_UNITS / self.new, ALIASES / self.new):
            if path.is_symlink() and path.readlink().name == KEEPALIVE_PY.unit:
                path.unlink()
                was_there = True
            if os.path.lexists(f"{path}{ASIDE}") and not os.path.lexists(path):
                os.rename(f"{path}{ASIDE}", path)
        return was_there


def _holds(question: str, unit: str) -> bool:
    answer = subprocess.run(["systemctl", question, unit], capture_output=True, text=True).stdout
    return answer.strip() == question.removeprefix("is-")


def _reload() -> None:
    run("systemctl", "daemon-reload")


def _stop(unit: str) -> None:
    for words in (("--job-mode=ignore-dependencies", "stop"), ("reset-failed",)):
        with contextlib.suppress(KeepaliveError):  # systemd has forgotten a unit that is not active
            run("systemctl", *words, unit)


def _write(file: Path, text: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    mode = 0o600 if file == ENVIRONMENT else 0o644
    write_atomic(str(file), os.fsencode(text), mode=mode, durable=True)


def _remove(file: Path) -> None:
    file.unlink(missing_ok=True)
    with contextlib.suppress(OSError):  # it has other files
        file.parent.rmdir()


def _process_lists(group: str) -> dict[Path, Path]:
    """Return the file that lists the processes of a control group, for each hierarchy (cgroups(7))."""
    roots = (CONTROL_GROUPS, *filter(os.path.ismount, CONTROL_GROUPS.iterdir())) if group else ()
    return {root: file for root in roots if (file := Path(f"{root}{group}/cgroup.procs")).exists()}


def _move_processes(source: str, target: str) -> None:
    """Give what scripts have started to the unit that runs the scripts now."""
    targets = _process_lists(target)
    for root, file in _process_lists(source).items():
        with contextlib.suppress(OSError):  # systemd removes an empty group
            for pid in file.read_text().split() if root in targets else ():
                with contextlib.suppress(ProcessLookupError):
                    write_setting(str(targets[root]), pid)

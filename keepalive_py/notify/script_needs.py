"""What scripts had under keepalived and lack under this daemon: its name, and the rights of its unit."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator
from functools import cache
from typing import Final

from keepalive_py.config.model import Config
from keepalive_py.notify.script_text import (
    addresses_keepalived,
    all_scripts,
    find_places,
    is_privileged,
    is_read_only,
    writes_in_vain,
)
from keepalive_py.problem import Problem
from keepalive_py.sources.files import content_of
from keepalive_py.system import identity

__all__ = ["is_restricted", "restricted_failure", "unmet_needs", "with_rights_remedy"]

CAP_SYS_ADMIN: Final = 21  # linux/capability.h
UNIT_VARIABLES: Final = {"INVOCATION_ID", "KEEPALIVE_PY_STATE_DIRECTORY"}  # the first needs systemd 232
INIT_SCRIPT: Final = "/etc/init.d/keepalived"
RIGHTS_REMEDY: Final = (
    "lift the restrictions of the systemd unit: add the output of"
    " `keepalive-ctl config render -t script-rights.conf.j2` with `systemctl edit keepalive-py`, and restart"
)
NAME_REMEDY: Final = (
    "run the daemon under that name, as `keepalive-ctl takeover` and the package keepalive-py-keepalived do,"
    " or write keepalive-py in"
)


@cache
def _unit_status() -> str:
    """Return /proc/self/status if this process runs in our unit, else ""."""
    with contextlib.suppress(OSError):
        if os.environ.keys() & UNIT_VARIABLES and b"/keepalive" in content_of("/proc/self/cgroup"):
            return content_of("/proc/self/status").decode(errors="replace")
    return ""


def is_restricted() -> bool:
    """Return whether the unit's hardening applies. The systemd of RHEL 7 has no filter of system calls."""
    return _lacks_privileges() or ("Seccomp:\t2" in _unit_status() and is_read_only("/etc"))


def _lacks_privileges() -> bool:
    """An operator who has allowed new privileges or CAP_SYS_ADMIN has chosen what the scripts need."""
    bounds = re.search(r"(?s)CapBnd:\t(\w+).*NoNewPrivs:\t1", _unit_status())
    return bounds is not None and not int(bounds[1], 16) >> CAP_SYS_ADMIN & 1


def _needs_rights(line: str) -> bool:
    return writes_in_vain(line) or (_lacks_privileges() and is_privileged(line))


def with_rights_remedy(remedy: str) -> str:
    """Return the remedy for a script that has failed."""
    return f"{remedy}; if the script works in a shell, {RIGHTS_REMEDY}" if is_restricted() else remedy


def restricted_failure(where: str, status: int | None) -> Problem:
    """Return the problem of a check script. Its exit status does not tell whose fault the failure is."""
    what = "the script fails, and runs with the restrictions of the systemd unit"
    remedy = with_rights_remedy("mend what it checks")
    return Problem("script_restricted", what, where, f"exit status {status}", remedy)


def unmet_needs(config: Config) -> Iterator[Problem]:
    """Yield what the text of the scripts shows before they fail."""
    if not identity.command_line():
        what = "the script addresses keepalived, which does not reach a daemon named keepalive-py"
        for program, places in find_places(all_scripts(config), addresses_keepalived).items():
            yield Problem("script_addresses_keepalived", what, program, places, f"{NAME_REMEDY} {program}")
    elif not os.access(INIT_SCRIPT, os.X_OK):  # it goes with keepalived's package
        what = f"the script calls {INIT_SCRIPT}, which cannot be executed"
        for program, places in find_places(all_scripts(config), lambda line: INIT_SCRIPT in line).items():
            yield Problem("script_addresses_keepalived", what, program, places, f"use systemctl in {program}")
    if is_restricted():
        what = "the script uses what the systemd unit restricts"
        for program, places in find_places(all_scripts(config), _needs_rights).items():
            yield Problem("script_restricted", what, program, places, f"for {program}, {RIGHTS_REMEDY}")

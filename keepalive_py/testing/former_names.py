"""Keep tests that were written for earlier releases working, by adding the old names as aliases."""

from __future__ import annotations

from typing import Any

from keepalive_py.aliases.names import PYTHON_ARGUMENTS, PYTHON_MEMBERS, PYTHON_NAMES
from keepalive_py.aliases.python import add_members, with_former_arguments


def add_former_names(kit: dict[str, Any]) -> None:
    """Add the old names of arguments, members and exports. `kit` is the package's `globals()`."""
    for (owner, method), names in PYTHON_ARGUMENTS.items():
        setattr(kit[owner], method, with_former_arguments(getattr(kit[owner], method), names))
    for owner, names in PYTHON_MEMBERS.items():
        add_members(kit[owner], names)
    for former, present in PYTHON_NAMES.items():
        kit[former] = kit[present]
        kit["__all__"].append(former)

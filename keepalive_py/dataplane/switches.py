"""Switches of IPVS in net.ipv4.vs, which are on while the daemon needs them.

One that the operator has set stays on. The state directory records ours, so that the next process can switch
them off.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from typing import Final

from keepalive_py.dataplane.fullnat.sysctl import read_sysctl
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.address_ownership import boot_id
from keepalive_py.kernel.namespaces import run_in
from keepalive_py.system.atomic_write import write_setting
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, typed

__all__ = ["EXPIRE_CONNECTIONS", "EXPIRE_TEMPLATES", "IpvsSwitches"]

# Documentation/networking/ipvs-sysctl.rst
EXPIRE_CONNECTIONS: Final = "expire_nodest_conn"  # of servers that are not in the table
EXPIRE_TEMPLATES: Final = "expire_quiescent_template"  # the persistence of servers with weight 0
NAMES: Final = (EXPIRE_CONNECTIONS, EXPIRE_TEMPLATES)
FILE: Final = Format("ipvs_switches.json", 1)


class IpvsSwitches:
    """`errors` has the reason for each switch that cannot be changed."""

    def __init__(self, state: StateDirectory) -> None:
        self.namespace: str | None = None
        self.errors: dict[str, str] = {}
        self._state = state
        self._ours: set[str] | None = None

    def require(self, wanted: Collection[str]) -> None:
        """Switch these on, and the others of ours off."""
        if self._ours is None:
            self._ours = self._state.load(FILE, _parse) or set()
        ours = self._ours
        before, self.errors = set(ours), {}
        for name in {*wanted, *ours}:
            try:
                run_in(self.namespace, partial(_switch, name, name in wanted, ours))
            except (KeepaliveError, OSError) as error:
                self.errors[name] = getattr(error, "strerror", None) or str(error)
        if ours != before:
            self._state.save(FILE, {"boot_id": boot_id(), "switched_on": sorted(ours)})


def _switch(name: str, is_wanted: bool, ours: set[str]) -> None:
    path = f"net/ipv4/vs/{name}"
    if not is_wanted:
        write_setting(f"/proc/sys/{path}", "0")
        ours.discard(name)
    elif read_sysctl(path) in ("0", ""):
        write_setting(f"/proc/sys/{path}", "1")
        ours.add(name)


def _parse(saved: Json) -> set[str]:
    names = typed(saved["switched_on"], list)
    return {name for name in NAMES if name in names} if saved["boot_id"] == boot_id() else set()

"""Switches of IPVS in net.ipv4.vs, which are on while the daemon needs them.

A switch that the operator has turned on stays on. The state directory records the switches that we have
turned on, so that the next process can turn them off.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from keepalive_py.kernel.address_ownership import boot_id
from keepalive_py.kernel.sysctls import SysctlManager
from keepalive_py.system import log
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, typed

__all__ = ["EXPIRE_CONNECTIONS", "EXPIRE_TEMPLATES", "IpvsSwitches"]

# Documentation/networking/ipvs-sysctl.rst
# End the connections of servers that are no longer in the table.
EXPIRE_CONNECTIONS: Final = "expire_nodest_conn"
# End the persistence of clients whose server has weight 0.
EXPIRE_TEMPLATES: Final = "expire_quiescent_template"
NAMES: Final = (EXPIRE_CONNECTIONS, EXPIRE_TEMPLATES)
DIRECTORY: Final = "ipv4/vs/"
FILE: Final = Format("ipvs_switches.json", 1)


class IpvsSwitches:
    """The switches that this daemon has turned on.

    `errors` has the reason for each that cannot be changed.
    """

    def __init__(self, state: StateDirectory) -> None:
        self.namespace: str | None = None
        self._state = state
        self._sysctls: SysctlManager | None = None

    @property
    def errors(self) -> dict[str, str]:
        errors = self._sysctls.errors.items() if self._sysctls else ()
        return {name.removeprefix(DIRECTORY): error.strerror or str(error) for name, error in errors}

    def require(self, wanted: Collection[str]) -> None:
        """Keep the `wanted` switches on, and turn off all others that we have turned on."""
        if self._sysctls is None:
            self._sysctls = SysctlManager(self.namespace, self._save)
            # The switches that an earlier process has turned on were 0 before, and are ours to restore.
            self._sysctls.originals = {DIRECTORY + name: "0" for name in self._state.load(FILE, _parse) or ()}
        # `switch_on` also restores the switches that it is not given, so it is needed even if none is wanted.
        # `watch` then repairs what other programs change.
        if wanted or self._sysctls.originals or not self._sysctls.is_idle:
            with log.attempt("the switches of IPVS"):
                self._sysctls.switch_on(*(DIRECTORY + name for name in wanted))
            self._sysctls.watch()

    def _save(self) -> None:
        assert self._sysctls is not None
        ours = [name for name in NAMES if self._sysctls.originals.get(DIRECTORY + name) == "0"]
        self._state.save(FILE, {"boot_id": boot_id(), "switched_on": ours})


def _parse(saved: Json) -> set[str]:
    """Return the saved names, or none after a reboot, which has reset the switches."""
    names = typed(saved["switched_on"], list)
    return {name for name in NAMES if name in names} if saved["boot_id"] == boot_id() else set()

"""Saves the options of services that the agent of DPVS accepts but never reports, for the next start.

The file may lack a service, which is then just written once more. But
the file must never have a wrong value, because the next start would believe it and leave the service as it
is. So the file is removed before a service is written with other values.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any, Final

from keepalive_py.config.blocks.dpvs import DpvsAgent
from keepalive_py.kernel.address_ownership import boot_id
from keepalive_py.plan.table import Service, ServiceOptions
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, typed
from keepalive_py.wire.dpvs import UNTOLD

__all__ = ["SavedOptions", "UnreportedOptions", "recorded_agent"]

FILE: Final = Format("dpvs_services.json", 1)

UnreportedOptions = dict[str, dict[str, Any]]  # the options, by the text of their service's key


class SavedOptions:
    """The file with these options in the state directory. Calls must not interleave.

    Call `load` once, `before_writing` before each change of services, and `save` after it.

    The file's *origin* is the boot, the agent, and the choice of devices, addresses and routes. A file with
    another origin is ignored, so that all services are written again and get the addresses that they may
    lack.
    """

    def __init__(self, state: StateDirectory, agent: DpvsAgent) -> None:
        self._state = state
        self._origin = [boot_id(), agent.agent, agent.device, agent.vip_device, agent.manual_vips]
        self._origin += map(str, (*agent.addresses, *agent.routes))
        self._saved: UnreportedOptions | None = {}  # None: the file has another origin

    async def load(self) -> UnreportedOptions:
        record = await asyncio.to_thread(self._state.load, FILE, _parse)
        if record:
            origin, services = record
            self._saved = services if origin == self._origin else None
        return dict(self._saved or {})

    async def before_writing(self, services: Iterable[Service]) -> None:
        """Remove the file if it contradicts one of these services."""
        saved = self._saved
        if saved is None or any(
            saved.get(key, new) != new for key, new in _unreported_options(services).items()
        ):
            await asyncio.to_thread(self._state.remove, FILE.name)
            self._saved = {}

    async def save(self, services: Iterable[Service]) -> None:
        """Replace the entries with these services, as they were last written."""
        unreported = _unreported_options(services)
        if unreported == self._saved or self._state.read_only:
            return
        if await asyncio.to_thread(self._state.save, FILE, {"origin": self._origin, "services": unreported}):
            self._saved = unreported


def recorded_agent(state: StateDirectory) -> DpvsAgent | None:
    """Return the agent through which a daemon has written services since this host has booted."""
    match state.load(FILE, _parse):
        case [boot, str(url), str(device), str(vip_device), bool(manual_vips), *_], services:
            if services and boot == boot_id():
                return DpvsAgent(agent=url, device=device, vip_device=vip_device, manual_vips=manual_vips)
    return None


def _unreported_options(services: Iterable[Service]) -> UnreportedOptions:
    unreported = {}
    for service in services:
        unreported[str(service.key)] = {name: getattr(service.options, name) for name in UNTOLD}
    return unreported


def _parse(saved: Json) -> tuple[object, UnreportedOptions]:
    kinds = {name: type(getattr(ServiceOptions(), name)) for name in UNTOLD}
    origin = saved["origin"]
    services = {}
    for key, options in typed(saved["services"], dict).items():
        services[key] = {name: typed(options[name], kind) for name, kind in kinds.items()}
    return origin, services

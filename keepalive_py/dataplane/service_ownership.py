"""The record of our services in the IPVS table, which survives a restart.

Without it, a service would stay in the table for ever if the daemon was killed while removing it, or if the
configuration changed while the daemon was down: the next process would take it for a foreign one. The record
is written before a reload changes the table, with the services of both configurations, and again after it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from keepalive_py.config.model import Config
from keepalive_py.net import Endpoint, Family, Protocol, parse_address
from keepalive_py.plan.desired import slots
from keepalive_py.plan.fwmarks import NO_MARKS, FwmarkAllocation
from keepalive_py.plan.table import ServiceKey
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, parse_each, typed

__all__ = ["keys_of", "owned_before", "remember_owned"]

FILE: Final = Format("owned_services.json", 2)


def keys_of(*configs: Config, marks: FwmarkAllocation = NO_MARKS) -> list[ServiceKey]:
    """Return the services of these configurations without repetitions. `marks` is for groups that are served
    by fwmark."""
    services = (
        slot.service.key
        for config in configs
        for vs in config.virtual_servers
        for slot in slots(vs, config, marks)
    )
    return list(dict.fromkeys(services))


def remember_owned(directory: StateDirectory, keys: Iterable[ServiceKey]) -> None:
    """Write the record. Without services the file is removed, so the next start need not read the table."""
    if services := [_as_json(key) for key in keys]:
        # Without indentation, json is five times as fast.
        directory.write(FILE.name, FILE.encode({"services": services}).encode() + b"\n")
    else:
        directory.remove(FILE.name)


def owned_before(directory: StateDirectory) -> list[ServiceKey]:
    """Return the services of the last run, as far as the record can be read."""
    return directory.load(FILE, lambda saved: parse_each(typed(saved["services"], list), _from_json)) or []


def _as_json(key: ServiceKey) -> dict[str, Any]:
    if key.endpoint is None or key.protocol is None:
        return {"family": key.family.name, "fwmark": key.fwmark}
    where = {"address": str(key.endpoint.address), "port": key.endpoint.port}
    return {"protocol": key.protocol.name, **where}


def _from_json(value: Mapping[str, Any]) -> ServiceKey:
    if "fwmark" in value:
        return ServiceKey(Family[value["family"]], fwmark=int(value["fwmark"]))
    endpoint = Endpoint(parse_address(value["address"]), int(value["port"]))
    return ServiceKey(endpoint.family, Protocol[value["protocol"]], endpoint)

"""Find the `name` of a virtual server from the way in which events and problems spell its address. Pure."""

from __future__ import annotations

from keepalive_py.config.model import Config
from keepalive_py.health.messages.names import vs_name
from keepalive_py.plan.desired import slots
from keepalive_py.plan.fwmarks import FwmarkAllocation


def names_by_spelling(config: Config, marks: FwmarkAllocation) -> dict[str, str]:
    """Return the names by spelling, such as `[192.0.2.1]:tcp:80` and `TCP 192.0.2.1:80`.

    A spelling is left out if it also stands for a virtual server with another name, or without a name."""
    if not any(vs.name for vs in config.virtual_servers):
        return {}
    names: dict[str, str | None] = {}
    for vs in config.virtual_servers:
        keys = [str(slot.service.key) for slot in slots(vs, config, marks)]
        for spelling in (vs_name(vs), *keys):
            if names.setdefault(spelling, vs.name) != vs.name:
                names[spelling] = None
    return {spelling: name for spelling, name in names.items() if name}

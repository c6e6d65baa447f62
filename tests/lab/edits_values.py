"""For `lab.edits`: each value of `settings` as a call of `Editor.set`, and what a configuration means."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from keepalive_py.library import Configuration


class Setting(NamedTuple):
    path: str
    value: Any
    target: dict[str, str]  # the arguments `service` and `server`


def settings_of(configuration: Configuration) -> Iterator[Setting]:
    """Yield the settings of all blocks that a name selects alone."""
    named = {
        "vrrp_instance": configuration.vrrp_instances,
        "vrrp_sync_group": configuration.sync_groups,
        "vrrp_script": configuration.vrrp_scripts,
    }
    for keyword, blocks in named.items():
        for block in blocks:
            yield from _of_block(block, f"{keyword} {block.name}/", {})
    ids = Counter(service.id for service in configuration.virtual_servers)
    for service in configuration.virtual_servers:
        if ids[service.id] == 1:
            yield from _of_block(service, "", {"service": service.id})
            for server in service.real_servers:
                if [each.address for each in service.real_servers].count(server.address) == 1:
                    yield from _of_block(server, "", {"service": service.id, "server": server.address})


def _of_block(block: Any, prefix: str, target: dict[str, str]) -> Iterator[Setting]:
    yield from _flattened(block.settings, prefix, target)
    kinds = [check.kind for check in getattr(block, "checks", ())]
    for check in getattr(block, "checks", ()):
        if kinds.count(check.kind) == 1:  # one block can give several checks, and an invalid one gives none
            yield from _flattened(check.settings, f"{prefix}{check.kind}/", target)


def _flattened(settings: Mapping[str, Any], prefix: str, target: dict[str, str]) -> Iterator[Setting]:
    for keyword, value in settings.items():
        if isinstance(value, Mapping):
            yield from _flattened(value, f"{prefix}{keyword}/", target)
        elif isinstance(value, tuple) and value and isinstance(value[0], Mapping):
            for number, inner in enumerate(value, 1):
                yield from _flattened(inner, f"{prefix}{keyword} {number}/", target)
        else:
            yield Setting(prefix + keyword, value, target)


def meaning_of(configuration: Configuration) -> object:
    """Return what the views show, without positions, and without the defaults that services pass on."""

    def plain(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: plain(item) for key, item in value.items() if key not in ("file", "line")}
        return [plain(item) for item in value] if isinstance(value, tuple) else value

    views = dataclasses.asdict(configuration)
    services = [{**each, "settings": None} for each in views["virtual_servers"]]
    return plain((tuple(services), views["vrrp_instances"], views["sync_groups"], views["vrrp_scripts"]))

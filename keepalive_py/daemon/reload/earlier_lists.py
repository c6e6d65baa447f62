"""Reads the allow lists that releases 0.9.0 and 0.10.0 have stored with a generation whose texts lack them.

Those releases started with files that had lost a list, and gave the service its last one. Such a generation
still runs with these lists, so that no service opens. Files without them count as damaged.
"""

from __future__ import annotations

from dataclasses import replace

from keepalive_py.config.blocks.access_lists import UNREAD, AccessList
from keepalive_py.config.model import Config, VirtualServer
from keepalive_py.config.tools.diff import stored_name
from keepalive_py.net import AddressRange, parse_address
from keepalive_py.system.stored import Json

__all__ = ["parse_kept_lists", "with_kept_lists"]


def parse_kept_lists(saved: Json) -> tuple[dict[str, AccessList], dict[str, tuple[str, ...]]]:
    """Return the lists by their name, and their names by service. Raises ValueError, KeyError, TypeError."""
    lists = {
        name: AccessList(name, tuple(map(_entry, last["entries"]))) for name, last in saved["lists"].items()
    }
    names = {
        service: tuple(lists[name].name for name in last["names"])
        for service, last in saved["services"].items()
    }
    return lists, names


def with_kept_lists(config: Config, saved: Json) -> Config:
    lists, names = parse_kept_lists(saved)

    def guarded(vs: VirtualServer) -> VirtualServer:
        # A version of the cluster's shared file may have brought the service's own list back.
        own = [config.allow_lists.get(name) for name in vs.allow_list or ()]
        has_own = None not in own and any(each and set(each.entries) - {UNREAD} for each in own)
        return (
            vs if has_own or stored_name(vs) not in names else replace(vs, allow_list=names[stored_name(vs)])
        )

    services = tuple(map(guarded, config.virtual_servers))
    return replace(config, allow_lists={**config.allow_lists, **lists}, virtual_servers=services)


def _entry(saved: str | list[str]) -> AddressRange | str:
    return saved if isinstance(saved, str) else AddressRange(*map(parse_address, saved))

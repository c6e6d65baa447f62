"""Virtual and static routes and rules, set through pyroute2 in a worker thread.

They have the protocol number of keepalived. A removal names it, so that an equal route of another program
stays.
"""

from __future__ import annotations

import errno
import os
import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, Literal

from keepalive_py.config.blocks.vrrp.options import Interface
from keepalive_py.config.blocks.vrrp.routes import NextHop, VirtualRoute
from keepalive_py.config.blocks.vrrp.rules import VirtualRule
from keepalive_py.errors import KernelError
from keepalive_py.kernel.codecs.netlink import NLM_F_ACK, NLM_F_CREATE, NLM_F_REQUEST
from keepalive_py.kernel.links import Rtnetlink, iproute
from keepalive_py.system import log
from keepalive_py.system.log import LogOnce
from keepalive_py.vrrp.interface.ledger import Ledger

Item = VirtualRoute | VirtualRule
Command = Literal["add", "del"]

RTNH_F_ONLINK: Final = 4
FIB_RULE_INVERT: Final = 2
RTM_NEWROUTE: Final = 24
# pyroute2 has no name for `ip route prepend`.
ADDITIONS: Final = {
    "add": "add",
    "append": "append",
    "prepend": (RTM_NEWROUTE, NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE),
}
TABLES: Final = {"default": 253, "main": 254, "local": 255}  # known without the files of iproute2
ABSENT: Final = (errno.ENOENT, errno.ESRCH, errno.ENODEV)


class Routing:
    """Makes the routes and rules of the host those that the ledger wants. The argument `indexes` has
    the index of each link by name."""

    def __init__(self, kernel: Rtnetlink) -> None:
        self.kernel = kernel
        self.ledger: Ledger[Item, Item] = Ledger()
        self.failed: set[Item] = set()
        self._logged = LogOnce()

    async def remove_leftovers(self, configured: Iterable[Item], indexes: Mapping[str, int]) -> None:
        """Remove the configured items that a crash has left."""
        left = [item for item in configured if item not in self.ledger.applied]
        if left:
            await self.kernel.run(_execute, "del", left, indexes)

    async def remove(self, items: Sequence[Item], indexes: Mapping[str, int]) -> None:
        """Remove those of `items` that are not wanted any more."""
        removed = [item for item, _ in self.ledger.removals(items)]
        if not removed:
            return
        for item in removed:
            del self.ledger.applied[item]
        for item, number in (await self.kernel.run(_execute, "del", removed, indexes)).items():
            if number not in (0, *ABSENT):
                log.warning(f"Cannot remove {describe(item)}: {os.strerror(number)}")

    async def add(self, items: Sequence[Item], indexes: Mapping[str, int]) -> None:
        """Set those of `items` that are wanted."""
        self.failed.difference_update(items)
        added = [item for item, _ in self.ledger.additions(items)]
        if not added:
            return
        for item, number in (await self.kernel.run(_execute, "add", added, indexes)).items():
            if number in (0, errno.EEXIST):  # a previous process may have set it
                self.ledger.applied[item] = item
            else:
                self.failed.add(item)
                if self._logged.is_new(item, str(number)):
                    reason = "no such interface or table" if number == errno.ENODEV else os.strerror(number)
                    log.warning(f"Cannot add {describe(item)}: {reason}; retrying")

    async def restore(self, indexes: Mapping[str, int]) -> list[Item]:
        """Add all items again, and return those that another program had deleted."""
        applied = list(self.ledger.applied)
        results = await self.kernel.run(_execute, "add", applied, indexes)
        return [item for item, number in results.items() if number == 0]


def describe(item: Item) -> str:
    return f"{'route' if isinstance(item, VirtualRoute) else 'rule'} {item.text}"


def _execute(command: Command, items: Iterable[Item], indexes: Mapping[str, int]) -> dict[Item, int]:
    """Execute the command for each item. Return the errno of each, 0 for success."""
    results: dict[Item, int] = {}
    for item in items:
        try:
            with iproute(f"{command} {describe(item)}") as route:
                if isinstance(item, VirtualRoute):
                    request = ADDITIONS[item.command] if command == "add" else command
                    route.route(request, **_route_arguments(item, indexes))
                else:
                    route.rule(command, **_rule_arguments(item))
            results[item] = 0
        except KernelError as error:
            results[item] = error.errno
        except KeyError:  # there is no such interface, or no table of that name
            results[item] = errno.ENODEV
        except (ValueError, struct.error):  # pyroute2 cannot encode it; the other items must not wait for it
            results[item] = errno.EINVAL
    return results


def _route_arguments(route: VirtualRoute, indexes: Mapping[str, int]) -> dict[str, Any]:
    arguments: dict[str, Any] = {"family": int(route.family), "type": "unicast", **_plain(route.attributes)}
    if route.destination is None:
        arguments["dst_len"] = 0
    else:
        arguments["dst"] = str(route.destination.ip)
        arguments["dst_len"] = route.destination.network.prefixlen
    if "src" in arguments:
        source: Interface = dict(route.attributes)["src"]
        arguments |= {"src": str(source.ip), "src_len": source.network.prefixlen}
    if "encap" in arguments:
        arguments["encap"] = dict(zip(("type", "labels"), dict(route.attributes)["encap"], strict=True))
    if route.interface is not None:
        arguments["oif"] = indexes[route.interface]
    if route.is_on_link:
        arguments["flags"] = RTNH_F_ONLINK
    if route.metrics:
        arguments["metrics"] = dict(route.metrics)
    if route.next_hops:
        arguments["multipath"] = [dict(_hop_arguments(hop, indexes)) for hop in route.next_hops]
    return _with_table_number(arguments)


def _with_table_number(arguments: dict[str, Any]) -> dict[str, Any]:
    """Replace the name of a table. Raises KeyError for an unknown one, which pyroute2 takes for `main`."""
    from pyroute2.netlink.rt_files import RtTablesFile

    name = arguments.get("table")
    if isinstance(name, str):
        arguments["table"] = TABLES.get(name) or RtTablesFile().get_rt_id(name)
    return arguments


def _plain(attributes: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Return the attributes as pyroute2 takes them: addresses as text."""
    return {name: value if isinstance(value, int) else str(value) for name, value in attributes}


def _hop_arguments(hop: NextHop, indexes: Mapping[str, int]) -> Iterator[tuple[str, Any]]:
    yield "hops", hop.weight - 1
    if hop.gateway is not None:
        yield "gateway", str(hop.gateway)
    if hop.interface is not None:
        yield "oif", indexes[hop.interface]
    if hop.is_on_link:
        yield "flags", RTNH_F_ONLINK
    if hop.realms:
        yield "flow", hop.realms


def _rule_arguments(rule: VirtualRule) -> dict[str, Any]:
    arguments: dict[str, Any] = {"family": int(rule.family), **dict(rule.attributes)}
    for name, prefix in (("src", rule.source), ("dst", rule.destination)):
        if prefix is not None:
            arguments |= {name: str(prefix.ip), f"{name}_len": prefix.network.prefixlen}
    for name in ("uid_range", "sport_range", "dport_range"):
        if name in arguments:
            arguments[name] = "{}:{}".format(*arguments[name])
    if rule.is_inverted:
        arguments["flags"] = FIB_RULE_INVERT
    return _with_table_number(arguments)

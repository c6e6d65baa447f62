"""Which virtual addresses are announced, and which services belong to each. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from keepalive_py.config.blocks.bgp_announcer import AnnouncedVip, BgpAnnouncer, ServiceName
from keepalive_py.config.model import Config
from keepalive_py.dataclasses import dataclass
from keepalive_py.net import Address
from keepalive_py.plan.desired import slots
from keepalive_py.plan.fwmarks import NO_MARKS, FwmarkAllocation
from keepalive_py.plan.table import ServiceKey


@dataclass(frozen=True, slots=True)
class Target:
    """A service of a virtual address.

    `index` is the position of its virtual server in the configuration. `table_key` is its key in IPVS, which
    differs from `key` if its group of virtual servers is served by a single firewall mark.
    """

    index: int
    key: ServiceKey
    table_key: ServiceKey

    @property
    def name(self) -> str:
        """Its name within the address, as in a line `service`."""
        if self.key.endpoint is None:
            return str(ServiceName(fwmark=self.key.fwmark))
        return str(ServiceName(self.key.protocol, self.key.endpoint.port))


@dataclass(frozen=True, slots=True)
class Vip:
    """A virtual address, with the services on which its announcement depends.

    `at_least` is the number of these services that must have their quorum: 0 means all, and None means `rule
    auto`: all those with any one `name`. `missing` are the services that the address's `vip` block names but
    that are not configured.
    """

    address: Address
    at_least: int | None
    targets: tuple[Target, ...]
    missing: tuple[str, ...] = ()

    @property
    def service_names(self) -> list[str]:
        return [*(target.name for target in self.targets), *self.missing]


def vips_of(config: Config, block: BgpAnnouncer, marks: FwmarkAllocation = NO_MARKS) -> dict[Address, Vip]:
    """Return the addresses of virtual servers in the order of the configuration, then those that only a `vip`
    block names."""
    by_address: dict[Address, list[Target]] = {}
    by_mark: dict[int, list[Target]] = {}
    for index, vs in enumerate(config.virtual_servers):
        group_keys = marks.of_group(vs.group, vs.protocol) if vs.group is not None else ()
        key_of_family = {key.family: key for key in group_keys}
        for slot in slots(vs, config):
            key = slot.service.key
            if key.endpoint is None:
                by_mark.setdefault(key.fwmark, []).append(Target(index, key, key))
            else:
                target = Target(index, key, key_of_family.get(key.family, key))
                by_address.setdefault(key.endpoint.address, []).append(target)
    exceptions = {vip.address: vip for vip in block.vips}
    addresses = [address for address in by_address if _is_announced(address, block)]
    return {
        address: _vip(address, by_address.get(address, []), by_mark, block, exceptions.get(address))
        for address in dict.fromkeys([*addresses, *exceptions])
    }


def _is_announced(address: Address, block: BgpAnnouncer) -> bool:
    return any(address in prefix for prefix in block.prefixes)


def _vip(
    address: Address,
    targets: list[Target],
    marks: Mapping[int, list[Target]],
    block: BgpAnnouncer,
    exception: AnnouncedVip | None,
) -> Vip:
    """Return a Vip. `exception` is the address's `vip` block, which can set its own rule and services."""
    rule = block.rule if exception is None or exception.rule is None else exception.rule
    if exception is None or not exception.services:
        return Vip(address, rule.at_least, tuple(targets))
    selected: list[Target] = []
    missing: list[str] = []
    for name in exception.services:
        named = list(_named(name, targets, marks))
        selected += named
        if not named:
            missing.append(str(name))
    return Vip(address, rule.at_least, tuple(selected), tuple(missing))


def _named(name: ServiceName, targets: list[Target], marks: Mapping[int, list[Target]]) -> Iterator[Target]:
    if name.protocol is None:
        yield from marks.get(name.fwmark, ())
        return
    for target in targets:
        endpoint = target.key.endpoint
        if endpoint is not None and target.key.protocol is name.protocol and endpoint.port == name.port:
            yield target

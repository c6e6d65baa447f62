"""Which virtual addresses are announced, and which services belong to each. Pure.

BGP announces an address only while enough of its services work. The block `bgp_announcer` selects the
addresses: those of virtual servers that are in one of its prefixes, and those with a `vip` block
(`AnnouncedVip`). An address depends on all its services, unless its `vip` block lists services. Only such a
list can tie a service by firewall mark to an address. If both families have that mark, it means the service
of the address's own family.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from keepalive_py.config.blocks.bgp_announcer import AnnouncedVip, BgpAnnouncer, ServiceName
from keepalive_py.config.model import Config
from keepalive_py.net import Address, Family, family_of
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


TargetsByMark = dict[tuple[int, Family], list[Target]]


@dataclass(frozen=True, slots=True)
class Vip:
    """A virtual address, with the services on which its announcement depends.

    `at_least` says how many of the `targets` must have their quorum. 0 means all. None means `rule auto`: the
    targets are grouped by the keyword `name` of their virtual servers, and one group in which all have their
    quorum is enough. The virtual servers without a name form one group.

    `missing` are the services that the address's `vip` block names but that are not configured.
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
    # A service that is left out for lack of servers has an empty list, and so is missing for its addresses.
    by_mark: TargetsByMark = {(vs.fwmark, vs.family): [] for vs in config.empty_services if vs.fwmark}
    for index, vs in enumerate(config.virtual_servers):
        # If IPVS serves the whole group through firewall marks, these are their keys, one for each family.
        group_keys = marks.of_group(vs.group, vs.protocol) if vs.group is not None else ()
        mark_key_by_family = {key.family: key for key in group_keys}
        for slot in slots(vs, config):  # its services; a group has several
            key = slot.service.key
            if key.endpoint is None:
                by_mark.setdefault((key.fwmark, key.family), []).append(Target(index, key, key))
            else:
                target = Target(index, key, mark_key_by_family.get(key.family, key))
                by_address.setdefault(key.endpoint.address, []).append(target)
    vip_blocks = {vip.address: vip for vip in block.vips}
    addresses = [address for address in by_address if _is_announced(address, block)]
    return {
        address: _vip(address, by_address.get(address, []), by_mark, block, vip_blocks.get(address))
        for address in dict.fromkeys([*addresses, *vip_blocks])
    }


def _is_announced(address: Address, block: BgpAnnouncer) -> bool:
    return any(address in prefix for prefix in block.prefixes)


def _vip(
    address: Address,
    targets: list[Target],
    by_mark: TargetsByMark,
    block: BgpAnnouncer,
    vip_block: AnnouncedVip | None,
) -> Vip:
    """Return the Vip of an address. Its `vip` block can override the rule, and the choice of services."""
    rule = block.rule if vip_block is None or vip_block.rule is None else vip_block.rule
    if vip_block is None or not vip_block.services:
        return Vip(address, rule.at_least, tuple(targets))
    selected: list[Target] = []
    missing: list[str] = []
    for name in vip_block.services:
        named = list(_named(name, family_of(address), targets, by_mark))
        selected += named
        if not named:
            missing.append(str(name))
    return Vip(address, rule.at_least, tuple(selected), tuple(missing))


def _named(
    name: ServiceName, family: Family, targets: list[Target], by_mark: TargetsByMark
) -> Iterator[Target]:
    if name.protocol is None:  # it names a firewall mark
        other = Family.INET6 if family is Family.INET else Family.INET
        yield from by_mark.get((name.fwmark, family), by_mark.get((name.fwmark, other), []))
        return
    for target in targets:
        endpoint = target.key.endpoint
        if endpoint is not None and target.key.protocol is name.protocol and endpoint.port == name.port:
            yield target

"""Compute which addresses, routes, rules and packet filters the host should have. Pure.

That is a function of the configuration, the present links and the set of masters. Every item has an *owner*:
the name of an instance, or STATIC or LINKS. An address is identified by an `AddressKey`: the index of its
link, its packed form and its prefix length.

An `Item` is a route or rule as configured, and a `Route` the request to the kernel for either. A `LinkPlan`
says which macvlan and ipvlan links the instances need, and which interface carries each address.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final, NamedTuple

from keepalive_py.config.blocks.vrrp.addresses import VirtualAddress
from keepalive_py.kernel.codecs.rtnetlink import LOCAL, VIRTUAL, AddressEntry, AddressOptions, Mark
from keepalive_py.kernel.interface_table import KEY_IFINDEX, AddressKey
from keepalive_py.net import Address, Family
from keepalive_py.vrrp.interface.routing import Item, Route, route_of
from keepalive_py.vrrp.interface.virtual_links import LinkPlan

STATIC: Final = ""  # the owner of static addresses, routes and rules
LINKS: Final = "\0links"  # the owner of the addresses that VMACs have in every state
# The protocol number that the kernel stores with our addresses. keepalived uses the same number, so each
# program recognises the addresses that the other has left.
VRRP_MARK: Final = Mark(18)
FLAGS: Final = {"nodad": 0x02, "home": 0x10, "mngtmpaddr": 0x100, "noprefixroute": 0x200, "autojoin": 0x400}


class WantedAddress(NamedTuple):
    owner: str
    interface: str
    value: VirtualAddress
    options: AddressOptions

    def __str__(self) -> str:
        return f"{self.value.address}/{self.value.prefix_length} on {self.interface}"


class Resources(NamedTuple):
    """The addresses, routes and rules of one owner, in the order in which they are added."""

    addresses: dict[AddressKey, WantedAddress]
    routes: dict[Route, Item]


NOTHING: Final = Resources({}, {})


class Filters(NamedTuple):
    """The input for the packet filters of `firewall`.

    - `dropped`: the addresses of `no_accept`.
    - `vmacs`, `vmacs6`: pairs of the index of a VMAC and that of its base. IGMP or MLD reports of the VMAC
      have to be sent through the base.
    - `copies`: the addresses that a VMAC has copied from its base. Only the base may answer for them.
    """

    dropped: frozenset[AddressKey] = frozenset()
    vmacs: frozenset[tuple[int, int]] = frozenset()
    vmacs6: frozenset[tuple[int, int]] = frozenset()
    copies: frozenset[AddressKey] = frozenset()


class Claims(NamedTuple):
    """The objects that we may have created on the host, and may therefore remove. They need not exist."""

    links: frozenset[str] = frozenset()
    addresses: frozenset[AddressKey] = frozenset()
    routes: frozenset[Route] = frozenset()
    tables: frozenset[str] = frozenset()  # of nftables

    def join(self, other: Claims) -> Claims:
        return Claims(
            self.links | other.links, self.addresses | other.addresses, self.routes | other.routes,
            self.tables | other.tables,
        )  # fmt: skip

    def export(self) -> dict[str, Any]:
        return {
            "links": sorted(self.links),
            "addresses": export_address_keys(self.addresses),
            "routes": sorted(self.routes),
            "tables": sorted(self.tables),
        }


def export_address_keys(keys: Iterable[AddressKey]) -> list[tuple[int, str, int]]:
    return sorted((index, packed.hex(), length) for index, packed, length in keys)


def parse_address_keys(saved: Iterable[Any]) -> frozenset[AddressKey]:
    return frozenset((int(index), bytes.fromhex(text), int(length)) for index, text, length in saved)


def parse_claims(saved: Mapping[str, Any]) -> Claims:
    """Read the result of `Claims.export`. Raises TypeError, ValueError."""
    return Claims(
        frozenset(map(str, saved.get("links", ()))),
        parse_address_keys(saved.get("addresses", ())),
        frozenset(Route(str(command), str(arguments)) for command, arguments in saved.get("routes", ())),
        frozenset(map(str, saved.get("tables", ()))),
    )


class Layout:
    """The configuration, applied to the links that exist now.

    - `resources`: what each owner needs. An instance needs it while it is master, STATIC and LINKS always.
    - `everything`: all resources together, as if every instance were master.
    - `missing`: the names of configured links that do not exist. Their addresses and routes are left out.
    - `claims`: all objects that this layout may create.

    `indexes` has the index of each link by name. `link_locals` has the IPv6 link-local address of each base
    of a VMAC.
    """

    def __init__(
        self, plan: LinkPlan, indexes: Mapping[str, int], link_locals: Mapping[str, Address | None]
    ) -> None:
        settings = self.settings = plan.settings
        self.resources: dict[str, Resources] = {}
        self.missing: set[str] = set()
        self._indexes = indexes
        self._add_all_owners(plan, link_locals)
        self.everything = self.wanted(masters=self.resources)  # its keys are all owners
        self._master_only = self._find_master_only_addresses()
        self._no_accept_instances = [instance.name for instance in settings.instances if not instance.accept]
        self._vmac_filters = self._build_vmac_filters(plan)
        needs_table = self._no_accept_instances or any(self._vmac_filters)
        self.claims = Claims(
            links=frozenset(plan.by_name),
            addresses=frozenset(self.everything.addresses),
            routes=frozenset(self.everything.routes),
            tables=frozenset([settings.nftables_table] if needs_table else ()),
        )

    def _add_all_owners(self, plan: LinkPlan, link_locals: Mapping[str, Address | None]) -> None:
        settings = self.settings
        link_addresses: list[tuple[str, VirtualAddress]] = []
        for instance in settings.instances:
            link_addresses += plan.own_addresses(instance, link_locals)
        self._add_owner(LINKS, link_addresses, ())
        static = (
            (value.interface or settings.default_interface, value) for value in settings.static_addresses
        )
        self._add_owner(STATIC, static, (*settings.static_routes, *settings.static_rules))
        for instance in settings.instances:
            values = instance.all_addresses
            addresses = ((plan.interface_of(instance, value), value) for value in values)
            self._add_owner(instance.name, addresses, (*instance.virtual_routes, *instance.virtual_rules))

    def _add_owner(
        self, owner: str, values: Iterable[tuple[str, VirtualAddress]], items: Iterable[Item]
    ) -> None:
        owned = self.resources[owner] = Resources({}, {})
        for name, value in values:
            if name in self._indexes:
                key = self._indexes[name], value.address.packed, value.prefix_length
                owned.addresses[key] = WantedAddress(owner, name, value, _options(value))
            else:
                self.missing.add(name)
        for item in items:
            try:
                owned.routes[route_of(item, self._indexes)] = item
            except KeyError as error:  # its argument is the name of the missing link
                self.missing.add(error.args[0])

    def _find_master_only_addresses(self) -> set[tuple[int, bytes]]:
        """Return link index and packed form of each virtual address that is not also a source of adverts."""
        instances = self.settings.instances
        sources = {instance.source.packed for instance in instances if instance.source is not None}
        return {
            (ifindex, packed)
            for (ifindex, packed, _), wanted in self.everything.addresses.items()
            if wanted.owner not in (STATIC, LINKS) and packed not in sources
        }

    def _build_vmac_filters(self, plan: LinkPlan) -> Filters:
        """Return the filters that keep the VMACs from sending on their own. They apply in every state."""
        vmacs = plan.vmac_indexes(self._indexes, Family.INET)
        vmacs6 = plan.vmac_indexes(self._indexes, Family.INET6)
        return Filters(
            # With `disable_local_igmp`, a sysctl suppresses the reports, so they need no filter.
            vmacs=frozenset(vmacs.items() if self.settings.handles_igmp else ()),
            vmacs6=frozenset(vmacs6.items()),
            copies=frozenset(key for key in self.resources[LINKS].addresses if key[KEY_IFINDEX] in vmacs6),
        )

    def wanted(self, masters: Collection[str]) -> Resources:
        """Return all that the host needs with these masters."""
        parts = [part for name, part in self.resources.items() if name in masters or name in (STATIC, LINKS)]
        total = Resources({}, {})
        # If owners A and B share an item, A decides both its position and its options. A dict keeps a key's
        # first position but its last value, so the owners are applied in the order A, B, B, A.
        for part in (*parts, *reversed(parts)):
            total.addresses.update(part.addresses)
            total.routes.update(part.routes)
        return total

    def filters(self, masters: Collection[str]) -> Filters:
        no_accept = (self.resources[name] for name in self._no_accept_instances if name in masters)
        return self._vmac_filters._replace(
            dropped=frozenset(key for part in no_accept for key in part.addresses)
        )

    def is_virtual(self, key: AddressKey, entry: AddressEntry) -> bool:
        """Tell whether only a master may have this address, whichever program has set it.

        A virtual address of the configuration is exempt, and so is never removed as a leftover, in three
        cases:

        - It is also the source address of adverts.
        - Another feature of this daemon has set it, as the protocol numbers VIRTUAL and LOCAL show.
        - Another program has set it with an IPv4 prefix length that the configuration does not have. Removing
          it would take that subnet from the host.
        """
        ifindex, packed, _ = key
        if (ifindex, packed) not in self._master_only or entry.proto in (VIRTUAL.proto, LOCAL.proto):
            return False
        has_own_subnet = entry.address.version == 4 and entry.length < 32 and entry.proto != VRRP_MARK.proto
        return key in self.everything.addresses or not has_own_subnet


def _options(value: VirtualAddress) -> AddressOptions:
    flags = sum(FLAGS[name] for name in value.flags)
    if value.address.version == 6 and not value.detects_duplicates:
        flags |= FLAGS["nodad"]
    return AddressOptions(
        length=value.prefix_length,
        flags=flags,
        scope=value.scope,
        label=value.label,
        peer=value.peer,
        broadcast=value.broadcast,
        preferred_lifetime=value.preferred_lifetime,
    )

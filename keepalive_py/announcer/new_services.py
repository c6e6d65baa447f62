"""The services that were added to a virtual address while the daemon ran, and have not worked yet. Pure.

A port is usually configured before its application is deployed. If `rule auto` took that for a failure, each
node would withdraw or lower the address's route at its reload, and so move the connections of all other
ports. So such a service counts for the announcement only after it has worked once. Until then its own clients
fail on every node alike, which `status` reports.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from ipaddress import ip_address

from keepalive_py.announcer.vips import Vip
from keepalive_py.net import Address


class NewServices:
    """The names of the new services of each address, as in `Vip.service_names`.

    `saved` is a result of `as_json` from an earlier daemon, so that a restart changes no route.
    """

    def __init__(self, saved: Mapping[str, Collection[str]]) -> None:
        """Raises ValueError if `saved` has an invalid address."""
        self._names = {ip_address(address): frozenset(names) for address, names in saved.items()}

    def configure(self, before: Mapping[Address, Vip], after: Mapping[Address, Vip]) -> None:
        """Note the services that a reload has added to addresses that existed before it."""
        names: dict[Address, frozenset[str]] = {}
        for address, vip in after.items():
            present = frozenset(vip.service_names)
            new = self.of(address) & present
            if address in before:
                new |= present.difference(before[address].service_names)
            if new:
                names[address] = new
        self._names = names

    def of(self, address: Address) -> frozenset[str]:
        return self._names.get(address, frozenset())

    def note_working(self, address: Address, name: str) -> None:
        self._names[address] -= {name}

    def left_out(self, vip: Vip) -> frozenset[str]:
        """Return the new services that do not count for an address.

        The result is empty, so that all services count, if the address has only new services, or a rule other
        than `auto`.
        """
        new = self.of(vip.address)
        if not new or vip.at_least is not None or new.issuperset(vip.service_names):
            return frozenset()
        return new

    def as_json(self) -> dict[str, list[str]]:
        return {str(address): sorted(names) for address, names in self._names.items() if names}

"""Watch the elections of VRRP that an edit can disturb, while the edit is on trial and may still be undone.

Two masters with different router ids or peers do not hear each other. But both answer ARP or neighbour
discovery for their address, whichever program they run, and a master that has died does not.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Collection
from typing import Final

from keepalive_py.config.model import Config
from keepalive_py.daemon.trial.views import Election
from keepalive_py.diagnosis.prober import Prober, WhoHas
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.host_network import Host
from keepalive_py.net import Address

__all__ = ["Elections", "FindOwners", "find_owners"]

ASK_INTERVAL: Final = 0.5  # s
# Rounds in a row for which an address must have a second owner to count. During a normal handover it has one
# for a moment.
MIN_ROUNDS: Final = 3
MAX_ASKED: Final = 8  # addresses of an instance
START_TIME: Final = 2.0  # s until a changed instance runs
THIS_NODE: Final = "this node"

FindOwners = Callable[[Collection[Address]], dict[Address, set[str]]]


class Elections:
    """Detects a second master, by comparing the owners of the addresses with those before the change.

    An owner is a host that answers for an address. Call `recall` before the change, and `choose` after it.
    Then run `keep_asking` in a task, and read `views`.
    """

    def __init__(self, find: FindOwners) -> None:
        self._find_owners = find
        # The owners of each address before the change and now: MAC addresses, or THIS_NODE.
        self._owners_before: dict[Address, set[str]] = {}
        self._owners: dict[Address, set[str]] = {}
        self._instances: dict[Address, str] = {}  # the watched addresses, each with its instance
        self._split_brain_rounds = Counter[Address]()  # rounds in a row with an additional owner
        # Both times are seconds since the trial began.
        self._decided_at = 0.0  # by then each backup that hears no master has taken over
        self._asked_at = 0.0  # the last round of questions

    async def recall(self, config: Config) -> None:
        """Note the owners of the addresses before the change."""
        if addresses := _instances_by_address(config):
            self._owners_before = await asyncio.to_thread(self._find_owners, addresses)

    def choose(self, old: Config, new: Config) -> None:
        """Choose the addresses to watch: those of the instances that the edit can affect."""
        has_same_defaults = old.global_defs == new.global_defs
        for address, name in _instances_by_address(new).items():
            if not has_same_defaults or old.vrrp_instances.get(name) != new.vrrp_instances[name]:
                self._instances[address] = name
                self._decided_at = max(self._decided_at, _takeover_time(old, name), _takeover_time(new, name))

    async def keep_asking(self) -> None:
        loop = asyncio.get_running_loop()
        began = loop.time()
        while self._instances:
            await self.ask(loop.time() - began)
            await asyncio.sleep(ASK_INTERVAL)

    async def ask(self, age: float) -> None:
        """Find the present owners, and count the rounds in a row in which an address has a second one."""
        self._owners = await asyncio.to_thread(self._find_owners, self._instances)
        self._asked_at = age
        split = filter(self._has_new_owner, self._owners)
        self._split_brain_rounds = Counter(
            {address: self._split_brain_rounds[address] + 1 for address in split}
        )

    def views(self) -> dict[Address, Election]:
        return {address: self._election(address) for address in self._instances}

    def _has_new_owner(self, address: Address) -> bool:
        """Return whether this node shares the address with other hosts, and it has more owners than
        before.
        """
        owners = self._owners[address]
        return THIS_NODE in owners and len(owners) > max(1, len(self._owners_before.get(address, ())))

    def _election(self, address: Address) -> Election:
        """Return the state of an address. Its election `is_open` while a second master may still appear."""
        rounds = self._split_brain_rounds[address]
        rivals = self._owners[address] - {THIS_NODE} if rounds >= MIN_ROUNDS else ()
        return Election(
            instance=self._instances[address],
            is_open=self._asked_at < self._decided_at or 0 < rounds < MIN_ROUNDS,
            is_asked=address in self._owners,
            rivals=tuple(sorted(rivals)),
        )


def find_owners(addresses: Collection[Address]) -> dict[Address, set[str]]:
    """Return the hosts that have each address. Blocks.

    An address is left out if this host cannot ask for it, because it has no other address in that subnet.
    """
    try:
        with contextlib.closing(Host()) as host, contextlib.closing(Prober()) as prober:
            questions = []
            for address in addresses:
                if subnet := host.subnet_of(address, without_itself=True):
                    link, source = subnet
                    questions.append(WhoHas(address, source.ip, link.name))
            # This collects the answers in `prober.claims` for a fixed time. `timeout` is only for probes.
            prober.run(probes=(), timeout=0, questions=questions)
            local_macs = {link.mac for link in host.links.values()}
            owners = {}
            for address, claims in prober.claims.items():
                owners[address] = {claim.mac.hex(":") for claim in claims if claim.mac not in local_macs}
                if host.is_local(address):
                    owners[address].add(THIS_NODE)
            return owners
    except (KeepaliveError, OSError):
        return {}


def _instances_by_address(config: Config) -> dict[Address, str]:
    return {
        line.address: name
        for name, instance in config.vrrp_instances.items()
        for line in instance.virtual_addresses[:MAX_ASKED]
        if not (line.address.version == 6 and line.address.is_link_local)
    }


def _takeover_time(config: Config, name: str) -> float:
    """Return the seconds after a change by which a backup of this instance would have become master."""
    instance = config.vrrp_instances.get(name)
    if instance is None:
        return 0.0
    missed = instance.down_timer_adverts or config.global_defs.vrrp_down_timer_adverts
    return START_TIME + (missed + 1) * instance.advert_interval  # one more interval for the skew time

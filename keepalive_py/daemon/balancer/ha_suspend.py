"""ha_suspend: no checks while the address of a virtual server is on another host."""

from __future__ import annotations

from collections.abc import Callable
from typing import ClassVar

from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.config.reasons import Reason, ReasonKind, reasons_of
from keepalive_py.config.vrrp_trackers import tracked_name
from keepalive_py.daemon.balancer.load_balancer import LoadBalancer, log_events
from keepalive_py.health import suspension
from keepalive_py.health.messages import event_messages
from keepalive_py.kernel.address_watch import FAILURE, AddressWatch
from keepalive_py.kernel.links import Rtnetlink
from keepalive_py.net import Address
from keepalive_py.system import log
from keepalive_py.system.conditions import Condition

__all__ = ["HaSuspend"]


def _tracked_but_suspended(config: Config) -> set[str]:
    blocks = (*config.vrrp_instances.values(), *config.vrrp_groups.values())
    tracked = {entry.name for block in blocks for entry in block.track_service}
    return tracked & {tracked_name(vs) for vs in config.virtual_servers if vs.ha_suspend}


class HaSuspend(Component):
    """Follows the addresses of this host while a virtual server has `ha_suspend`."""

    name: ClassVar[str] = "ha_suspend"

    def __init__(self, balancer: LoadBalancer, open_kernel: Callable[[], Rtnetlink]) -> None:
        self._open_kernel = open_kernel
        self._balancer = balancer
        self._watch: AddressWatch | None = None
        self._condition = Condition()

    async def review_reload(self, config: Config) -> list[Reason]:
        added = _tracked_but_suspended(config) - _tracked_but_suspended(self._balancer.running.config)
        texts = (
            f"{name} has `ha_suspend` and is in a `track_service`, but a backup without checks cannot know"
            " its quorum: remove one of them"
            for name in sorted(added)
        )
        return reasons_of(ReasonKind.BEHAVES_DIFFERENTLY, *texts)

    async def prepare(self, config: Config) -> None:
        """Read the host's addresses before the services of `config` are created, because the addresses decide
        which services are checked.

        If the reading fails, all virtual addresses count as present: needless checks are better than none.
        The reading is then retried in the background.
        """
        services = [vs for vs in config.virtual_servers if vs.ha_suspend]
        if not services:
            self._close_watch()
        elif self._watch is None:
            self._balancer.present = frozenset(
                vs.endpoint.address for vs in services if vs.endpoint is not None
            )
            # This makes one attempt now. After an error it reports FAILURE, and retries until one succeeds.
            await self._condition.keep(self._start_watch, FAILURE)

    async def _start_watch(self) -> None:
        watch = AddressWatch(self.on_addresses, self._open_kernel())
        try:
            await watch.start()
        except BaseException:
            watch.close()
            raise
        self._watch = watch
        # After a failed attempt this is a retry, and the checks already run on the assumption that all
        # addresses are present. Suspend those whose address is not.
        if self._condition.problems:
            self.on_addresses(watch.known)
        self._balancer.present = watch.known

    def on_addresses(self, present: frozenset[Address]) -> None:
        """Suspend and resume checks: this host now has the addresses `present`."""
        balancer = self._balancer
        for address in sorted(present ^ balancer.present, key=str):
            if self._is_watched(address):
                log.info(event_messages.address_line(address, added=address in present), address=str(address))
        balancer.present = present
        before = [service.suspended for service in balancer.services]
        # `addresses_changed` also updates `suspended` of each service.
        log_events(suspension.addresses_changed(balancer.services, present, balancer.engine.clock()))
        for service, was_suspended in zip(balancer.services, before, strict=True):
            if service.suspended != was_suspended:
                balancer.probes.suspend(service)  # or resumes, as `service.suspended` says

    def _is_watched(self, address: Address) -> bool:
        """Return whether a virtual server with ha_suspend has this address."""
        # Ask whether the service would be checked if the host had only this address.
        alone = frozenset((address,))
        return any(
            service.vs.ha_suspend and not suspension.is_suspended(service, alone)
            for service in self._balancer.services
        )

    def _close_watch(self) -> None:
        self._condition.cancel()
        if self._watch is not None:
            self._watch.close()
            self._watch = None

    async def release(self, *, keep_table: bool) -> None:
        self._close_watch()  # the checks end next, so none may be suspended or resumed any more

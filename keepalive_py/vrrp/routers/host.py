"""Carry out the actions of the pure state machines: adverts, addresses, log lines and messages.

A `VirtualRouter` is the state machine of one VRRP instance, and does no I/O. It calls `RouterHost`, which
sends adverts through `AdvertExchange`, sets and removes virtual addresses through `InterfaceState`, and
tells the main process of changes through `notify`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from keepalive_py.system import clocks, log
from keepalive_py.vrrp import messages
from keepalive_py.vrrp.actions import InterfaceState
from keepalive_py.vrrp.adverts.exchange import AdvertExchange
from keepalive_py.vrrp.protocol.groups import SyncGroup
from keepalive_py.vrrp.protocol.router import VirtualRouter
from keepalive_py.vrrp.protocol.states import Reason, RouterState
from keepalive_py.vrrp.routers.port import Port

__all__ = ["RouterHost"]


def _was_held_back(router: VirtualRouter, reason: Reason) -> bool:
    """Tell whether the router was kept out of elections until this change of state.

    That is so if a fault has ended, or if it starts after waiting for the first result of a script with
    weight 0. Such a script of any member holds back the whole sync group (`with_group`).
    """
    if reason is Reason.RECOVERED:
        return True
    if reason is not Reason.START or router.state is RouterState.FAULT:
        return False
    trackers = (tracked for member in router.with_group for tracked in member.settings.trackers)
    return any(tracked.kind == "script" and not tracked.weight for tracked in trackers)


class RouterHost:
    """The callbacks through which virtual routers and sync groups act (`Host` and `GroupHost`).

    A `Port` is one router with its sockets and its timer. `ports` has them by instance name, and the caller
    keeps that mapping up to date.

    Each action runs within `Port.attempt`, so that an exception in it does not abort the state transition.
    """

    def __init__(
        self,
        ports: Mapping[str, Port],
        interfaces: InterfaceState,
        adverts: AdvertExchange,
        notify: Callable[[object], None],
    ) -> None:
        self._ports = ports
        self._interfaces = interfaces
        self._adverts = adverts
        self._notify = notify
        self.logs_details = False  # log each gratuitous ARP; off by default, since that delays a takeover

    def send_advert(self, router: VirtualRouter, priority: int) -> None:
        port = self._ports.get(router.settings.name)
        if port is not None:
            with port.attempt("advert"):
                self._adverts.send(port, priority)

    def add_state(self, router: VirtualRouter) -> None:
        """Put the virtual addresses of a new master on this host."""
        self.log(router, "setting VIPs.", detail=True)
        port = self._ports[router.settings.name]
        with port.attempt("takeover"):
            self._interfaces.add_instance_state(port.instance)

    def remove_state(self, router: VirtualRouter) -> None:
        self.log(router, "removing VIPs.", detail=True)
        port = self._ports.get(router.settings.name)
        if port is not None:
            with port.attempt("release"):
                self._interfaces.remove_instance_state(port.instance)

    def send_gratuitous(self, router: VirtualRouter, repeat: int) -> None:
        port = self._ports[router.settings.name]
        instance = port.instance
        with port.attempt("gratuitous ARP"):
            self._interfaces.send_gratuitous(instance, repeat)
        if self.logs_details:
            for line in instance.all_addresses:
                kind = "gratuitous ARP" if line.address.version == 4 else "unsolicited Neighbour Advert"
                text = f"Sending {kind} on {line.interface or instance.interface} for {line.address}"
                log.info(text, instance=router.settings.name, address=str(line.address))

    def on_state(self, router: VirtualRouter, reason: Reason, detail: str) -> None:
        """Record, log and report that the router has entered a state, such as MASTER.

        `detail` is a text that adds to `reason`, such as the description of a fault.
        """
        port = self._ports[router.settings.name]
        port.changed_at = clocks.now()
        port.changed_monotonic = clocks.monotonic()
        port.restart_listening()  # only silence from now on shows that no other node is master
        port.reason = reason.value + (f" ({detail})" if detail else "")
        is_initial = reason is Reason.START and router.state is not RouterState.MASTER
        suffix = " (init)" if is_initial else ""
        self.log(router, f"Entering {router.state.name} STATE{suffix}")
        if detail and router.state is RouterState.FAULT:
            self.log(router, f"reason: {detail}")
        self._notify(
            messages.StateChanged(
                router.settings.name, router.state.name, router.priority, reason.value, detail
            )
        )
        # `settings.group` is the multicast group, and not the sync group.
        is_unicast = router.settings.group is None
        if _was_held_back(router, reason) and is_unicast and router.source is not None:
            # A unicast router announces its own source address. Its peers must be able to reach that address
            # at once, or there would be several masters.
            self._interfaces.send_gratuitous_for(router.settings.interface, [router.source])
        port.schedule()  # the new state may need the timer earlier

    def on_group_state(self, group: SyncGroup) -> None:
        self._notify(messages.GroupChanged(group.name, group.state.name))

    def on_lower_priority(self, router: VirtualRouter) -> None:
        """Report that this master has received an advert with a lower priority."""
        members = router.group.members() if router.group is not None else (router,)
        for member in members:
            # Every member has just scheduled more gratuitous ARP, so its timer may have to fire earlier.
            self._ports[member.settings.name].schedule()
        self._notify(messages.LowerPriorityReceived(router.settings.name, router.priority))

    def on_priority(self, router: VirtualRouter) -> None:
        self._notify(messages.PriorityChanged(router.settings.name, router.state.name, router.priority))

    def log(self, router: VirtualRouter | None, text: str, *, detail: bool = False) -> None:
        line = text if router is None else f"({router.settings.name}) {text}"
        fields = {} if router is None else {"instance": router.settings.name}
        write = log.logger.debug if detail else log.logger.info
        write(line, **fields)

"""The state machine of one virtual router (RFC 9568 section 6.4, with the additions of keepalived). Pure.

Every method gets the present time. The router tells its `Host` what to do, and sets `wake_at`: the time at
which `on_timer` must be called. A member of a sync group consults the group through `SyncMember`, and the
group changes the states of its members to keep them equal.

To `resign` is to send an advert with priority 0, which makes the others elect a master at once. The *skew
time* is a backup's extra wait before it takes over; the higher its priority, the shorter. In `add_state`,
`remove_state` and `lose_state`, "state" means the virtual addresses on the host, not the `RouterState`.
"""

from __future__ import annotations

from typing import Protocol

from keepalive_py.net import Address
from keepalive_py.vrrp.protocol.backup import BackupRole
from keepalive_py.vrrp.protocol.master import MasterRole
from keepalive_py.vrrp.protocol.settings import RouterSettings
from keepalive_py.vrrp.protocol.states import NEVER, Reason, RouterState, Statistics

__all__ = ["Host", "VirtualRouter"]


class Host(Protocol):
    """What a router can cause."""

    def send_advert(self, router: VirtualRouter, priority: int) -> None: ...

    def add_state(self, router: VirtualRouter) -> None:
        """Set the virtual addresses."""

    def remove_state(self, router: VirtualRouter) -> None:
        """Remove the virtual addresses."""

    def send_gratuitous(self, router: VirtualRouter, repeat: int) -> None: ...

    def on_state(self, router: VirtualRouter, reason: Reason, detail: str) -> None:
        """Report the new state, after all actions that belong to it."""

    def on_lower_priority(self, router: VirtualRouter) -> None:
        """Report an advert with a lower priority that a master received."""

    def on_priority(self, router: VirtualRouter) -> None:
        """Report a changed effective priority."""

    def log(self, router: VirtualRouter | None, text: str, *, detail: bool = False) -> None:
        """Log `text` about a router, or as it is if `router` is None. A `detail` needs a detailed log."""


class VirtualRouter:
    """The state machine of one instance. `as_backup` and `as_master` have the behaviour in those states.

    `priority` is the effective priority, with the weights of trackers. `faults` has the text of each present
    fault, by its cause. At `deadline` a master sends its next advert, and a backup takes over.

    `is_unfit` means that the node cannot forward for the addresses. Such a router keeps its priority, but as
    master it follows each advert with an *offer*, which is an advert with priority 0. Then:

    - A fit backup takes over at once.
    - An unfit backup takes over later, and only if it would preempt the master.
    - If no backup takes over, the unfit master stays master.

    So fit routers come before unfit ones, priorities decide within each kind, and one router is always
    master. A master that stops also sends priority 0. An unfit backup cannot tell that from an offer, so it
    waits for up to three intervals to see whether the master advertises again.

    `is_leaving` means that the router is about to be drained. It acts as an unfit one, but advertises
    LEAVING_PRIORITY, which no unfit backup preempts. So only a fit one takes over.

    `is_impaired` means that a tracker has failed, even if that only costs priority. Such a backup is better
    than no master, but not better than one that still serves. So it declines the offers of a leaving master,
    which sends each of them twice: a master with priority 254 that really stops would look the same.
    """

    def __init__(self, settings: RouterSettings, host: Host) -> None:
        self.settings = settings
        self.host = host
        self.state = RouterState.INIT
        self.priority = settings.priority
        self.statistics = Statistics()
        self.source: Address | None = settings.source
        self.faults: dict[str, str] = {}
        self.is_unfit = False
        self.is_leaving = False
        self.is_impaired = False
        self.group: SyncMember | None = None
        self.deadline = NEVER
        self.as_backup = BackupRole(self)
        self.as_master = MasterRole(self)

    @property
    def wake_at(self) -> float:
        return min(self.deadline, self.as_master.gratuitous_at)

    @property
    def with_group(self) -> tuple[VirtualRouter, ...]:
        """This router and the other members of its sync group."""
        return (self,) if self.group is None else self.group.members()

    @property
    def offer_step(self) -> float:
        """A time within which every fit backup accepts an offer, because no skew time is longer.

        The skew time is below one advert interval in version 3, and below one second in version 2.
        """
        intervals = (member.settings.advert_interval for member in self.with_group)
        return max(*intervals, 1.0 if self.settings.version == 2 else 0.0)

    # ------------------------------------------------------------ start, faults, priority

    def start(self, now: float) -> None:
        """Leave INIT, when the interface and all trackers are known."""
        if self.faults:
            self._change(RouterState.FAULT, now, Reason.START, ", ".join(self.faults.values()))
        elif self.group is not None and self.group.state in (RouterState.MASTER, RouterState.FAULT):
            self._change(self.group.state, now, Reason.GROUP, "")
        elif self.settings.starts_as_owner and self.group is None and not self.is_unfit:
            self._change(RouterState.MASTER, now, Reason.START, "priority 255")
        else:
            self._change(RouterState.BACKUP, now, Reason.START, "")

    def continue_as_master(self, now: float) -> None:
        """Go on as the master that the previous process was: its addresses are still set."""
        self.state = RouterState.MASTER
        self.deadline = now
        self.as_master.repeat_gratuitous_later(now)

    def follow_faults(self, now: float) -> None:
        """Enter or leave FAULT, as `faults` says."""
        if self.state is RouterState.INIT:
            return
        if self.faults:
            self.enter_fault(now, Reason.FAULT, ", ".join(self.faults.values()))
        else:
            self.leave_fault(now)

    def enter_fault(self, now: float, reason: Reason, detail: str) -> None:
        if self.state is not RouterState.FAULT:
            self._change(RouterState.FAULT, now, reason, detail)

    def leave_fault(self, now: float) -> None:
        """Become a backup, unless the group has another fault."""
        if self.state is RouterState.FAULT and not (self.group and self.group.has_fault()):
            self._change(RouterState.BACKUP, now, Reason.RECOVERED, "")

    def set_priority(self, priority: int, now: float) -> None:
        """Use another effective priority. A backup's deadline moves by the change of its skew time, so a
        higher priority brings the takeover forward."""
        if priority == self.priority:
            return
        self.host.log(self, f"Changing effective priority from {self.priority} to {priority}")
        before = self.as_backup.master_down_time
        self.priority = priority
        if self.state is RouterState.BACKUP:
            self.deadline += self.as_backup.master_down_time - before
        self.host.on_priority(self)

    def set_unfit(self, is_unfit: bool, now: float, *, is_leaving: bool = False) -> None:
        """Set both flags. After a change a master acts at once: it makes an offer, or advertises again."""
        before = self.is_unfit, self.is_leaving
        self.is_unfit = is_unfit or is_leaving
        self.is_leaving = is_leaving
        if (self.is_unfit, self.is_leaving) != before and self.state is RouterState.MASTER:
            if is_leaving:  # the backups must know LEAVING_PRIORITY before the first offer
                self.as_master.send_advert(now)
            self.deadline = now

    def configure(self, settings: RouterSettings, now: float) -> None:
        """Use new settings without a change of state. A master sends an advert at once."""
        down_time = self.as_backup.master_down_time
        former = self.settings
        self.settings = settings
        self.source = settings.source or self.source
        if self.state is RouterState.MASTER:
            self.deadline = now
            self.as_master.configure(now)
        elif self.state is RouterState.BACKUP:
            self.as_backup.configure(now, down_time, former.preempt_delay)

    # ------------------------------------------------------------ time and adverts

    def on_timer(self, now: float) -> None:
        """Do everything that is due."""
        # After `missed_at`, this master has been silent for so long that a backup may have taken over.
        if now > self.as_master.missed_at:
            self.as_master.on_missed(now)
        if now >= self.as_master.gratuitous_at:
            self.as_master.repeat_gratuitous(now)
        if now < self.deadline:
            return
        if self.state is RouterState.MASTER:
            self.as_master.on_due(now)
        elif self.state is RouterState.BACKUP:
            self.as_backup.on_master_down(now)

    def on_advert(self, priority: int, source: Address, interval: float, now: float) -> None:
        """Handle an advert that passed all checks. `interval` is that of the sender."""
        self.statistics.advert_rcvd += 1
        if priority == 0:
            self.statistics.pri_zero_rcvd += 1
        if now > self.as_master.missed_at:
            self.as_master.on_missed(now)
        if self.state is RouterState.BACKUP:
            self.as_backup.on_advert(priority, source, interval, now)
        elif self.state is RouterState.MASTER:
            self.as_master.on_advert(priority, source, interval, now)

    # ------------------------------------------------------------ transitions

    def become_master(self, now: float, reason: Reason, detail: str) -> None:
        if self.state is not RouterState.MASTER:
            self._change(RouterState.MASTER, now, reason, detail)

    def become_backup(self, now: float, reason: Reason, detail: str) -> None:
        if self.state is RouterState.MASTER:
            self._change(RouterState.BACKUP, now, reason, detail)

    def lose_state(self, what: str, now: float) -> None:
        """Give up mastership, because another program removed an address. The timer is short, so that this
        node takes over again unless a better one does."""
        if self.state is RouterState.MASTER:
            self.as_master.resign()
            self._change(RouterState.BACKUP, now, Reason.STATE_LOST, what)
            self.deadline = now + self.as_backup.skew_time

    def stop(self) -> None:
        """Tell the others at once that this master leaves."""
        if self.state is RouterState.MASTER:
            self.as_master.resign()
            self.host.remove_state(self)
        self.state = RouterState.INIT
        self.deadline = self.as_master.gratuitous_at = self.as_master.missed_at = NEVER

    def _change(self, state: RouterState, now: float, reason: Reason, detail: str) -> None:
        previous = self.state
        self.state = state
        self.as_backup.end()  # this only forgets what a backup waits for, so it is harmless in any state
        if previous is RouterState.MASTER:
            if state is RouterState.FAULT:
                self.as_master.resign()
            self.as_master.end()  # removes the addresses
        if state is RouterState.MASTER:
            self.as_backup.master = None
            self.as_backup.master_priority = 0
            self.as_master.begin(now)
        elif state is RouterState.BACKUP:
            self.as_backup.begin(now)
        else:
            self.deadline = NEVER
        self.host.on_state(self, reason, detail)
        if self.group is not None:
            self.group.settle(now, f"{self.settings.name} is {state.name}")


class SyncMember(Protocol):
    """What a router asks of its sync group."""

    state: RouterState

    def members(self) -> tuple[VirtualRouter, ...]: ...

    def has_fault(self) -> bool: ...

    def may_become_master(self, router: VirtualRouter, now: float) -> bool: ...

    def settle(self, now: float, detail: str = "") -> None:
        """Derive the group's state from its members, and bring all of them to that state."""

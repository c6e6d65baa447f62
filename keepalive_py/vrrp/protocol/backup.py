"""The Backup state (RFC 9568 section 6.4.2): wait for adverts of the master, or take over. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from keepalive_py.net import Address, parse_address
from keepalive_py.vrrp.protocol.states import LEAVING_PRIORITY, NEVER, Reason

if TYPE_CHECKING:
    from keepalive_py.vrrp.protocol.router import VirtualRouter

# If the timer is handled later than this fraction of the advert interval, the host itself was late. The
# backup then waits once more instead of taking over.
LATE_SHARE: Final = 0.5
FAST_PATH_OFF: Final = 0  # no router has this priority


class BackupRole:
    """The behaviour of a router in the Backup state, and what it knows of the master.

    The *timer* is `router.deadline`: at that time the router calls `on_master_down`. Each accepted advert
    postpones it. So a backup preempts simply by discarding the master's adverts.

    `master` is the master's address, None before its first advert. `wants_master`: the timer has ended, but
    other members of the sync group are not ready.

    A router is *unfit* if its node cannot forward for the addresses. An unfit master makes *offers*, which
    are adverts with priority 0 that invite a backup to take over. `VirtualRouter` has the rules.
    """

    def __init__(self, router: VirtualRouter) -> None:
        self.router = router
        self.master: Address | None = None
        self.master_priority = 0
        self.wants_master = False
        self._master_interval = router.settings.advert_interval
        self._preempt_at = NEVER  # the end of `preempt_delay`, once that has begun
        self._was_late = False  # it has already waited once more because this host was late
        self._outranks_master = False  # it would preempt if it were fit
        self._has_heard_zero = False  # the last advert had priority 0
        # For the fast path, `on_repeated_advert`: our priority when the last advert was accepted, and the
        # cached `master_down_time`. The path applies only while our priority is still the same.
        self._fast_path_priority = FAST_PATH_OFF
        self._fast_path_down_time = 0.0

    @property
    def skew_time(self) -> float:
        """The time that lets the backup with the highest priority take over first (section 6.1)."""
        share = (256 - self.router.priority) / 256
        return share if self.router.settings.version == 2 else share * self._master_interval

    @property
    def master_down_time(self) -> float:
        """The time without adverts after which this backup takes over (section 6.1)."""
        settings = self.router.settings
        interval = settings.advert_interval if settings.version == 2 else self._master_interval
        return settings.down_timer_adverts * interval + self.skew_time

    def begin(self, now: float) -> None:
        self._master_interval = self.router.settings.advert_interval
        self.router.deadline = now + self.master_down_time

    def end(self) -> None:
        """Forget what this backup was waiting for."""
        self.wants_master = self._outranks_master = self._has_heard_zero = False
        self._preempt_at = NEVER
        self._fast_path_priority = FAST_PATH_OFF

    def configure(self, now: float, former_down_time: float, former_preempt_delay: float) -> None:
        """Use changed settings. The timer goes on: frequent reloads must not prevent a takeover."""
        if self.router.settings.version == 2:
            self._master_interval = self.router.settings.advert_interval
        self._fast_path_priority = FAST_PATH_OFF
        self._preempt_at += self.router.settings.preempt_delay - former_preempt_delay  # NEVER is infinite
        if self.master_down_time != former_down_time:
            self.router.deadline = now + self.master_down_time

    def export(self) -> dict[str, Any]:
        """Return what this backup knows and waits for, as JSON values."""
        return {
            "master": None if self.master is None else str(self.master),
            "priority": self.master_priority,
            "interval": self._master_interval,
            "preempt_at": None if self._preempt_at == NEVER else self._preempt_at,
            "wants_master": self.wants_master,
        }

    def resume(self, saved: Mapping[str, Any]) -> None:
        """Continue with the result of `export`."""
        self.master = parse_address(saved["master"]) if saved["master"] else None
        self.master_priority = saved["priority"]
        self._master_interval = saved["interval"]
        self._preempt_at = saved["preempt_at"] or NEVER
        self.wants_master = saved["wants_master"]

    def on_repeated_advert(self, now: float) -> bool:
        """Handle an advert that is equal to the last one. Return False if `on_advert` has to decide."""
        if self._fast_path_priority != self.router.priority:
            return False
        self.router.statistics.advert_rcvd += 1
        self.router.deadline = now + self._fast_path_down_time
        return True

    def on_advert(self, priority: int, source: Address, interval: float, now: float) -> None:
        router = self.router
        self._fast_path_priority = FAST_PATH_OFF
        is_master_leaving = self._has_heard_zero and self.master_priority >= LEAVING_PRIORITY
        self._has_heard_zero = priority == 0
        if priority == 0:
            router.host.log(router, "Backup received priority 0 advertisement", detail=True)
            router.deadline = now + self._delay_after_priority_zero(is_master_leaving=is_master_leaving)
        elif priority >= router.priority:
            self._preempt_at = NEVER
            self.follow(priority, source, interval, now)
            self._fast_path_priority = router.priority
            self._fast_path_down_time = self.master_down_time
        elif not router.settings.preempt or self._is_preemption_delayed(now):
            self.follow(priority, source, interval, now)
        elif router.is_unfit:
            self.follow(priority, source, interval, now)
            self._outranks_master = priority < LEAVING_PRIORITY
        else:
            router.host.log(router, f"received lower priority ({priority}) advert from {source} - discarding")

    def _delay_after_priority_zero(self, *, is_master_leaving: bool) -> float:
        """Return the time from an advert with priority 0 to the takeover.

        A fit router waits for its skew time, as in the RFC. An unfit router waits longer, in steps of a
        length in which every fit backup takes over:

        - If it outranks the master, it waits one step, so that fit backups go first.
        - Otherwise it waits 2.5 steps. A master that has only made an offer advertises again after two steps,
          and so stays master. This router takes over only if the master has really gone.

        If the master is leaving, so does a router with an impaired member in its sync group.
        """
        declines = is_master_leaving and any(member.is_impaired for member in self.router.with_group)
        if not self.router.is_unfit and not declines:
            return self.skew_time
        # `offer_step` is the longest skew time by our own settings. The master's interval may be longer.
        step = max(self.router.offer_step, self._master_interval)
        return (1 if self._outranks_master else 2.5) * step + self.skew_time / 2

    def follow(self, priority: int, source: Address, interval: float, now: float) -> None:
        """Accept the sender of an advert as the master, and wait for its next one."""
        self.wants_master = self._was_late = self._outranks_master = False
        if self.router.settings.version == 3:
            self._master_interval = interval
        self.master = source
        self.master_priority = priority
        self.router.deadline = now + self.master_down_time

    def _is_preemption_delayed(self, now: float) -> bool:
        """Tell whether `preempt_delay` is still running. The first advert with a lower priority starts it."""
        delay = self.router.settings.preempt_delay
        if not delay:
            return False
        if self._preempt_at == NEVER:
            self._preempt_at = now + delay
            self.router.host.log(self.router, f"start preempt delay ({delay:.6f})")
        return now < self._preempt_at

    def on_master_down(self, now: float) -> None:
        """Take over, unless this host was late itself or the sync group is not ready."""
        router = self.router
        self._fast_path_priority = FAST_PATH_OFF
        late = now - router.deadline
        if late > LATE_SHARE * self._master_interval and self.master is not None and not self._was_late:
            # Adverts may have been lost or delayed by the same cause, such as a paused virtual machine.
            self._was_late = True
            router.host.log(router, f"this host was {late:.3f} s late: waiting for one more advert")
            router.deadline = now + self._master_interval + self.skew_time
            return
        router.host.log(router, "Receive advertisement timeout", detail=True)
        if router.group is not None and not router.group.may_become_master(router, now):
            self.wants_master = True
            router.deadline = now + self.master_down_time
            return
        router.become_master(now, Reason.NO_ADVERTS, "")

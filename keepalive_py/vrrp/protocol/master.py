"""The Master state, which RFC 9568 section 6.4.3 calls Active: send adverts, answer other masters. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from keepalive_py.net import Address
from keepalive_py.vrrp.protocol.rival import Rival
from keepalive_py.vrrp.protocol.states import LEAVING_PRIORITY, NEVER, Reason, RouterState

if TYPE_CHECKING:
    from keepalive_py.vrrp.protocol.router import VirtualRouter

# A claim is gratuitous ARP of another host for one of our addresses. We answer after a delay that doubles.
FIRST_CLAIM_DELAY: Final = 1.0  # s
MAX_CLAIM_DELAY: Final = 16.0
CLAIM_ROUND: Final = 2 * MAX_CLAIM_DELAY + 1  # s from one claim of a second master to its next, at most
CLAIM_RESET_TIME: Final = 3 * MAX_CLAIM_DELAY  # s after the last answered claim until the delay starts anew


class MasterRole:
    """The behaviour of a router in the Master state.

    A router is *unfit* if its node cannot forward for the addresses. An unfit master makes *offers*, which
    are adverts with priority 0 that invite a backup to take over. Every fit backup accepts within
    `router.offer_step` seconds.

    `router.host` does the I/O; its `add_state` and `remove_state` add and remove the virtual addresses.
    `router.with_group` is this router and the other members of its sync group. The time NEVER is infinity.

    Gratuitous ARP is sent in a first burst, in a second burst after a delay, and then at the refresh
    interval, if one is configured.

    | time | handler | what is due |
    |---|---|---|
    | `router.deadline` | `on_due` | the next advert or offer |
    | `gratuitous_at` | `repeat_gratuitous` | the pending burst, or else a refresh |
    | `missed_at` | `on_missed` | we have been silent for so long that a backup may have taken over |
    """

    def __init__(self, router: VirtualRouter) -> None:
        self.router = router
        self.rival = Rival()  # collects the signs of a second master, so that a lasting one is reported
        self.gratuitous_at = NEVER
        self.missed_at = NEVER
        # Rounds of the pending burst of ARP; None: a refresh is next.
        self._pending_burst_rounds: int | None = None
        self._is_offering = False
        self._claimed_at = -NEVER  # when we last scheduled an answer to a claim
        self._claim_delay = FIRST_CLAIM_DELAY

    @property
    def _priority(self) -> int:
        """The priority in our adverts."""
        return max(self.router.priority, LEAVING_PRIORITY) if self.router.is_leaving else self.router.priority

    def begin(self, now: float) -> None:
        router = self.router
        router.statistics.become_master += 1
        self.send_advert(now)
        router.host.add_state(router)
        router.host.send_gratuitous(router, router.settings.garp_repeat)
        self.repeat_gratuitous_later(now)

    def end(self) -> None:
        """Remove the addresses. `resign` tells the other nodes about it."""
        self.router.statistics.release_master += 1
        self.gratuitous_at = self.missed_at = NEVER
        self.rival = Rival()
        self.router.host.remove_state(self.router)

    def resign(self) -> None:
        """Make the other nodes elect a new master at once."""
        self.router.host.send_advert(self.router, 0)
        self.router.host.log(self.router, "sent 0 priority", detail=True)

    def offer(self, now: float) -> None:
        """Invite a backup to take over, even one that does not preempt.

        This router keeps its addresses. If no backup takes over, it advertises again after two `offer_step`.
        """
        router = self.router
        self.resign()
        if router.is_leaving:  # see `VirtualRouter.is_impaired`
            self.resign()
        router.deadline = now + 2 * router.offer_step
        self.missed_at = NEVER
        self._is_offering = True

    def on_due(self, now: float) -> None:
        """Send the next advert.

        An unfit master alternates between an advert and an offer. All masters of its sync group make the
        offer together, since their addresses must move together.
        """
        if self._is_offering or not self.router.is_unfit:
            self.send_advert(now)
            return
        for member in self.router.with_group:
            if member.state is RouterState.MASTER:
                member.as_master.offer(now)

    def send_advert(self, now: float) -> None:
        router = self.router
        settings = self.router.settings
        router.host.send_advert(router, self._priority)
        self._is_offering = False
        router.deadline = now + settings.advert_interval
        self.missed_at = now + max(settings.down_timer_adverts, 2) * settings.advert_interval

    def on_missed(self, now: float) -> None:
        """Handle a pause of this host, in which a backup may have taken over.

        With `timer_expired_backup`, become a backup if the pause has also outlasted the skew time of the best
        other node, which is then master. Otherwise stay master, and send gratuitous ARP, because the
        neighbours may have learnt the other node's MAC address.
        """
        router = self.router
        settings = self.router.settings
        late = now - self.missed_at
        self.missed_at = NEVER
        router.host.log(router, "this host sent no adverts for some time: another node may be master")
        other_priority = settings.yields_after_pause_to  # of the best other node; None: always stay master
        # The skew time is a share of `skew_unit`. For priority 192 and 1 s, it is 64 / 256 = 0.25 s.
        skew_unit = 1.0 if settings.version == 2 else settings.advert_interval
        if other_priority is not None and late >= skew_unit * (256 - other_priority) / 256:
            router.become_backup(now, Reason.PAUSED, "")
        else:
            self.repeat_gratuitous_after_split(now)

    # ------------------------------------------------------------ adverts of other masters

    def on_advert(self, priority: int, source: Address, interval: float, now: float) -> None:
        router = self.router
        settings = self.router.settings
        ignores_adverts = settings.owner_ignores_adverts and settings.is_owner
        if priority == 0:  # the other master resigns
            self.rival = Rival()
            if not ignores_adverts:
                self.send_advert(now)
            return
        if router.is_unfit and self._is_offering:
            router.become_backup(now, Reason.HIGHER_PRIORITY, f"{source} has accepted the offer")
            router.as_backup.follow(priority, source, interval, now)
            return

        evidence = f"{source} goes on advertising with priority {priority}"
        # The other master counts as present until it has missed two of its adverts, plus a margin.
        self.rival.note(evidence, now, settings.advert_interval, lasts=2 * interval + 0.5, is_heard=True)
        if ignores_adverts:
            return
        if source == router.source and priority == router.priority:
            router.host.log(router, f"another host sends adverts with our address {source} and our priority")
        elif priority < self._priority or (priority == self._priority and self._has_higher_address(source)):
            self._on_lower_priority(priority, source, now)
        else:
            self._on_higher_priority(priority, source, interval, now)

    def _has_higher_address(self, source: Address) -> bool:
        return self.router.source is not None and int(self.router.source) > int(source)

    def _on_lower_priority(self, priority: int, source: Address, now: float) -> None:
        router = self.router
        router.host.log(
            router,
            f"Received advert from {source} with lower priority {priority}, ours {router.priority}, "
            "forcing new election",
        )
        if not router.settings.lower_prio_no_advert:
            self.send_advert(now)
        for member in router.with_group:  # the other node may have taken over all addresses of the group
            if member.state is RouterState.MASTER:
                member.as_master.repeat_gratuitous_after_split(now)
        router.host.on_lower_priority(router)  # for the notification MASTER_RX_LOWER_PRI

    def _on_higher_priority(self, priority: int, source: Address, interval: float, now: float) -> None:
        router = self.router
        relation = f"higher priority {priority}, ours {router.priority}"
        if priority == router.priority:
            relation = f"same priority {priority} but higher IP address than ours"
        router.host.log(router, f"Master received advert from {source} with {relation}")
        if router.settings.higher_prio_send_advert:
            self.send_advert(now)
        router.become_backup(now, Reason.HIGHER_PRIORITY, f"{priority} from {source}")
        router.as_backup.follow(priority, source, interval, now)

    # ------------------------------------------------------------ gratuitous ARP

    def repeat_gratuitous_after_split(self, now: float) -> None:
        """Send a burst and schedule a second, because the neighbours may have learnt another master's MAC."""
        settings = self.router.settings
        self.router.host.send_gratuitous(self.router, settings.garp_lower_prio_repeat)
        self._schedule_burst(now, settings.garp_lower_prio_delay, settings.garp_lower_prio_repeat)

    def on_claim(self, address: Address, mac: str, now: float) -> None:
        """Schedule gratuitous ARP to take an address back from a host that has announced it.

        That host may have returned to Backup without sending an advert, and the neighbours would keep sending
        to it. The answer is delayed: if the host is a better master, its advert arrives first, and this
        router becomes a backup and sends nothing. The delay doubles each time, so that two masters answer
        each other less and less often: after 1, 2, 4, 8, 16, 16 ... seconds.
        """
        settings = self.router.settings
        evidence = f"{mac} claims {address} again and again, and no advert of it arrives"
        self.rival.note(evidence, now, settings.advert_interval, lasts=CLAIM_ROUND, is_heard=False)
        # A burst that is already scheduled soon enough serves as the answer.
        has_burst_soon = (
            self._pending_burst_rounds is not None and self.gratuitous_at <= now + MAX_CLAIM_DELAY
        )
        if has_burst_soon or not settings.garp_lower_prio_repeat:
            return
        is_repeated = now < self._claimed_at + CLAIM_RESET_TIME
        self._claim_delay = min(2 * self._claim_delay, MAX_CLAIM_DELAY) if is_repeated else FIRST_CLAIM_DELAY
        self._claimed_at = now
        self._pending_burst_rounds = settings.garp_lower_prio_repeat
        self.gratuitous_at = min(self.gratuitous_at, now + self._claim_delay)
        self.router.host.log(self.router, f"{mac} has claimed {address}: repeating the gratuitous ARP")

    def repeat_gratuitous_later(self, now: float) -> None:
        """Schedule the second burst of a new master."""
        self._schedule_burst(now, self.router.settings.garp_delay, self.router.settings.garp_repeat)

    def repeat_gratuitous(self, now: float) -> None:
        """Send the pending burst, or else a refresh. Then schedule the next refresh."""
        rounds = self._pending_burst_rounds
        if rounds is None:
            rounds = self.router.settings.garp_refresh_repeat
        self.router.host.send_gratuitous(self.router, rounds)
        self._schedule_refresh(now)

    def configure(self, now: float) -> None:
        """Adapt the timer of gratuitous ARP to new settings.

        The timer is only ever shortened, not restarted, so that frequent reloads cannot prevent a refresh.
        """
        settings = self.router.settings
        if self._pending_burst_rounds is not None:
            longest = max(settings.garp_delay, settings.garp_lower_prio_delay)
            self.gratuitous_at = min(self.gratuitous_at, now + longest)
        elif settings.garp_refresh:
            self.gratuitous_at = min(self.gratuitous_at, now + settings.garp_refresh)
        else:
            self.gratuitous_at = NEVER

    def _schedule_burst(self, now: float, delay: float, repeat: int) -> None:
        """Schedule a burst of `repeat` rounds after `delay`, or the next refresh if `delay` is 0."""
        if delay:
            self._pending_burst_rounds = repeat
            self.gratuitous_at = now + delay
        else:
            self._schedule_refresh(now)

    def _schedule_refresh(self, now: float) -> None:
        refresh = self.router.settings.garp_refresh
        self._pending_burst_rounds = None
        self.gratuitous_at = now + refresh if refresh else NEVER

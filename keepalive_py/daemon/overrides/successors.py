"""Watches whether another node takes the VRRP instances of a drained node over, for `drain --node --wait`.

A *successor* is another node whose adverts show that it is master. A drained instance stays in FAULT even if
there is none, so a drain beside a peer that is drained or dead leaves the addresses to nobody. The watch ends
such a drain, and this node becomes master again. It runs in the daemon, so that it also does so after the
command was killed.

Only a drain that asks for the watch is ended, and only until a successor was heard once. A later failure of
the peer must not bring back a node on which somebody is working. So an earlier drain that the watched one has
replaced returns in its place. A stop of the daemon ends the watched drains too, since their commands fail.

A backup is silent, so a master cannot tell a healthy peer from none before it gives way. Silence afterwards
always ends the drain, also on a lone node, which needs `--force`. If the silence is deceptive, the operator
loses the drain, and this node competes for the addresses as it did before.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import ClassVar, Final

from keepalive_py.component import Component
from keepalive_py.control.event_log import EventLog
from keepalive_py.daemon.overrides.refusals import abbreviate
from keepalive_py.node.component import Node
from keepalive_py.node.drains import ALL, Drain
from keepalive_py.system import log
from keepalive_py.system.tasks import cancel_and_wait, start_task
from keepalive_py.vrrp.component import InstanceView, VrrpComponent

__all__ = ["Successors"]

POLL_INTERVAL: Final = 0.2  # seconds
# An instance knows after about six advert intervals whether it hears a master. It cannot listen at all while
# its link is down, so after this many the result is unknown.
MAX_INTERVALS: Final = 12
# The states of a watch, as the API shows them.
PENDING: Final = "pending"
HEARD: Final = "heard"
NOT_VERIFIED: Final = "not_verified"


class Successors(Component):
    """The watches of this node's drains. `on_drain_ended` is awaited after a watch has ended its drain."""

    name: ClassVar[str] = "successors"

    def __init__(
        self,
        vrrp: VrrpComponent,
        node: Node,
        event_log: EventLog,
        on_drain_ended: Callable[[], Awaitable[None]],
    ) -> None:
        self._vrrp = vrrp
        self._node = node
        self._event_log = event_log
        self._on_drain_ended = on_drain_ended
        self._taken_out: set[str] = set()  # the instances that would serve without the drain of the node
        self._results: dict[Drain, dict[str, str]] = {}
        self._replaced: dict[Drain, Sequence[Drain]] = {}  # by each drain whose watch is pending
        self._tasks: set[asyncio.Task[None]] = set()

    async def note_instances(self) -> None:
        """Before a drain of the node, remember which instances it takes out.

        A backup counts too, because it may be about to take over, and so does an instance that is starting.
        So does one that an earlier drain of the node has taken out, or after a restart one that has no other
        fault.
        """
        await self._vrrp.refresh()
        self._taken_out = {view.name for view in self._vrrp.views() if self._would_serve(view)}

    def _would_serve(self, view: InstanceView) -> bool:
        if view.status.get("state") in ("MASTER", "BACKUP"):
            return True
        if view.status.get("state", "INIT") == "INIT" and not view.status.get("faults"):
            return True
        has_no_other_fault = view.status.get("faults", {}).keys() <= {"yield"}
        return (view.name in self._taken_out or has_no_other_fault) and self._is_out_by_node_drain(view)

    def _is_out_by_node_drain(self, view: InstanceView) -> bool:
        drained_names = self._node.drains.current
        own_addresses = set(view.status.get("addresses", ()))
        for held in self._vrrp.addresses() if drained_names.keys() - {ALL} else ():
            if str(held.address) in own_addresses and drained_names.keys() & map(str, held.moves_with):
                return False
        # The fault "yield" outlasts the drain until the VRRP process has answered.
        return ALL in drained_names or "yield" in view.status.get("faults", {})

    def watch(self, drain: Drain, seconds: float, replaced: Sequence[Drain]) -> None:
        """Begin to watch a drain of the node. An instance that cannot listen gets at least `seconds`."""
        present = self._node.drains.all_of(ALL, time.time())
        self._results = {other: result for other, result in self._results.items() if other in present}
        if not self._taken_out:
            return
        # A replaced drain that is still watched has not succeeded, and only passes on what it has replaced.
        self._replaced[drain] = [earlier for old in replaced for earlier in self._replaced.get(old, [old])]
        self._vrrp.listen_again()
        self._set_result(drain, PENDING, sorted(self._taken_out))
        task = start_task(self._run(drain, seconds), self.name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: self._replaced.pop(drain, None))

    def result_for(self, drain: Drain) -> dict[str, str] | None:
        """Return the `state` of a drain's watch and its `evidence`, or None if the drain has no watch."""
        return self._results.get(drain)

    def _set_result(self, drain: Drain, state: str, unheard: list[str]) -> None:
        evidence = f"no other master of vrrp_instance {abbreviate(unheard)} is heard" if unheard else ""
        self._results[drain] = {"state": state, "evidence": evidence}

    async def _run(self, drain: Drain, seconds: float) -> None:
        now = asyncio.get_running_loop().time
        began = now()
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            await self._vrrp.refresh()
            if drain not in self._node.drains.all_of(ALL, time.time()):
                return
            unheard = self._unheard_groups()
            undecided = [
                group
                for group in unheard
                if any(_may_still_hear(view, now() - began, seconds) for view in group)
            ]
            deserted = [
                group for group in unheard if group not in undecided and any(map(_knows_silence, group))
            ]
            if deserted:
                names = abbreviate(_names(deserted))
                await self._end(drain, f"no other node has taken over vrrp_instance {names}")
                return
            if not undecided:
                self._set_result(drain, NOT_VERIFIED if unheard else HEARD, _names(unheard))
                return
            self._set_result(drain, PENDING, _names(unheard))

    def _unheard_groups(self) -> list[list[InstanceView]]:
        """Return the sync groups that are taken out, and of which no member hears a master.

        An instance without a sync group counts as a group of its own.
        """
        groups: dict[tuple[str, str], list[InstanceView]] = {}
        for view in self._vrrp.views():
            group = view.status.get("group")
            groups.setdefault(("group", group) if group else ("instance", view.name), []).append(view)
        return [
            members
            for members in groups.values()
            if any(view.name in self._taken_out for view in members) and not any(map(_hears_master, members))
        ]

    async def _end(self, drain: Drain, why: str) -> None:
        present = self._node.drains.all_of(ALL, time.time())
        if drain not in present:
            return
        others = [other for other in present if other != drain]
        self._node.drains.set(ALL, [*others, *self._replaced.pop(drain, ())])
        text = f"Drain of the node ended: {why}"
        log.event(text)
        self._event_log.record("address_undrained", text, reason="operator", by=drain.by)
        await self._on_drain_ended()

    async def release(self, *, keep_table: bool) -> None:
        for drain in list(self._replaced):
            await self._end(drain, "the daemon stops before it has heard a successor")
        await cancel_and_wait(list(self._tasks))


def _names(groups: Sequence[Sequence[InstanceView]]) -> list[str]:
    return [view.name for members in groups for view in members]


def _hears_master(view: InstanceView) -> bool:
    """While the instance is still master or backup, `other_master` is about the time before the drain."""
    return view.status.get("state") in ("FAULT", "INIT") and view.status.get("other_master") is True


def _knows_silence(view: InstanceView) -> bool:
    """Tell whether the instance has listened for long enough to know that no other node is master."""
    return view.status.get("state") == "FAULT" and view.status.get("other_master") is False


def _may_still_hear(view: InstanceView, waited: float, seconds: float) -> bool:
    interval = max(view.status.get("advert_interval_seconds", 0.0), 1.0)
    return not _knows_silence(view) and waited < max(MAX_INTERVALS * interval, seconds)

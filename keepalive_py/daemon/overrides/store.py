"""Overrides of operators: kept over a restart, ended when they expire, and logged.

An override drains or disables a real server, or sets its weight, without an edit of the configuration. Its
`key` is its target: a service and a server. A target can have several overrides with different reasons, of
which one prevails. `Overrides.by_key` has that one, and `all_of` lists them all, the prevailing one first.

An override that was given by the `name` of a service has a key for each address of that name. When the name
gains an address, the override is copied to it. The addresses that each name had are saved too, so that an
edit while the daemon is stopped counts, and an override that was ended for one address stays ended there.

Overrides are in `overrides.json` of the state directory. Without a state directory they end with this
process, and the control API says so.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, ClassVar, Final, NamedTuple

from keepalive_py.component import Component
from keepalive_py.config.blocks.virtual_server import ServiceIdentity
from keepalive_py.config.model import Config, VirtualServer
from keepalive_py.control.event_log import EventLog
from keepalive_py.control.http.errors import ApiError
from keepalive_py.health.membership import assign_overrides
from keepalive_py.health.messages.names import vs_name
from keepalive_py.health.override import Key, Override, Overrides, from_json
from keepalive_py.health.service_state import ServiceState
from keepalive_py.node.drains import CLOCK_INTERVAL
from keepalive_py.system import clocks, disk, log
from keepalive_py.system.conditions import next_pause
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, parse_each, renamed, typed
from keepalive_py.system.tasks import cancel_and_wait, start_task

__all__ = ["OverrideStore"]


def _from_version_1(saved: Json) -> Json:
    entries = typed(saved["overrides"], list)
    return {"overrides": [renamed(entry, since="created_at", until="expires_at") for entry in entries]}


FILE: Final = Format("overrides.json", 2, {1: _from_version_1})
MAX_NAMED: Final = 5  # replaced overrides in one line of the log
TIMER_SLACK: Final = 0.01  # seconds that a timer may be early


Labels = dict[str, list[str]]  # the virtual servers of each `name`, as keys spell them


class Saved(NamedTuple):
    overrides: list[Override]
    labels: Labels


class OverrideStore(Component):
    """The component that holds this node's overrides.

    `on_change` gets the overrides whose real servers need another weight now.
    """

    name: ClassVar[str] = "overrides"

    def __init__(
        self,
        state: StateDirectory,
        event_log: EventLog,
        on_change: Callable[[Iterable[Override]], None],
        clock: Callable[[], float] = clocks.now,
    ) -> None:
        self.overrides = Overrides()
        self.emptied: set[ServiceIdentity] = set()  # services that overrides have left without a server
        self.unsaved = False  # a restart would find other overrides than apply now
        self.is_persistent = bool(state)  # a StateDirectory without a path is false
        # Hooks that the daemon sets: one writes overrides to the cluster, and the other follows UDP drains.
        self.share: Callable[[list[Override]], Awaitable[None]] | None = None
        self.on_assigned: Callable[[ServiceState], None] = lambda service: None
        self._state = state
        self._event_log = event_log
        self._on_change = on_change
        self._clock = clock
        self._loaded = False
        self._late_restore: asyncio.Task[None] | None = None
        self._labels: Labels = {}  # as of the last configuration
        self._copies: list[Override] = []  # made for a configuration that `configure` has not seen yet
        self._write_lock = asyncio.Lock()
        self._saves_requested = 0
        self._saves_done = 0  # the requests that the last finished write has covered
        self._writes: set[asyncio.Task[Any]] = set()
        self._expiry_timer: asyncio.TimerHandle | None = None
        self._retry_timer: asyncio.TimerHandle | None = None
        self._retry_delay = 0.0  # seconds until the next attempt to save

    async def prepare(self, config: Config) -> None:
        """At the start, load the overrides of the last process that have not expired."""
        if self._loaded:
            return
        self._loaded = True
        loading = self._state.start_load(FILE, _parse_saved)
        if await loading.wait_async():
            self._restore(loading.result() or Saved([], {}))
        else:
            # The disk is slow. Do not delay the start, and apply the overrides when they arrive.
            self._late_restore = start_task(self._restore_late(loading), self.name)

    async def configure(self, config: Config) -> None:
        if self.emptied:
            self.emptied &= {vs.identity for vs in config.virtual_servers}
        before = self._labels_in_use()
        self._labels = {name: [] for name in before}
        for vs in config.virtual_servers:
            if vs.name:
                self._labels.setdefault(vs.name, []).append(vs_name(vs))
        copies, self._copies = self._copies, []
        if copies or self._labels_in_use() != before:
            self._start_write(self._save_copies(copies))

    async def _restore_late(self, loading: disk.Job[Saved | None]) -> None:
        if restored := self._restore(await loading.result_whenever() or Saved([], {})):
            await self._apply(restored)

    def _restore(self, saved: Saved) -> list[Override]:
        """Add the saved overrides that no newer one has replaced, and return them."""
        now = self._clock()
        by_key: dict[Key, list[Override]] = {}
        self._labels = {**saved.labels, **self._labels}
        for override in saved.overrides:
            is_replaced = any(newer.replaces(override) for newer in self.overrides.all_of(override.key))
            if override.is_active(now) and not is_replaced:
                by_key.setdefault(override.key, []).append(override)
        restored = []
        for key, overrides in by_key.items():
            # Of equal rank the first prevails, and the file has the prevailing override last.
            self.overrides.set(key, [*reversed(overrides), *self.overrides.all_of(key)])
            restored += overrides
        for override in restored:
            log.info(f"Override restored: {_describe(override)}", server=override.server)
        self._schedule_expiry()
        return restored

    def status(self) -> Mapping[str, Any]:
        overrides = self.overrides.by_key.values()
        return {"persisted": self.is_persistent, "overrides": [override.as_json() for override in overrides]}

    async def close(self, *, keep_table: bool) -> None:
        if self._late_restore is not None:
            await cancel_and_wait([self._late_restore])
        for timer in (self._expiry_timer, self._retry_timer):
            if timer is not None:
                timer.cancel()

    # ------------------------------------------------------------ table

    def assign(self, service: ServiceState) -> None:
        """Give the real servers of a service their overrides."""
        self._extend_to(service.vs)
        assign_overrides(service, self.overrides, self._clock())
        self.on_assigned(service)

    def _extend_to(self, vs: VirtualServer) -> None:
        """If a name has gained this virtual server, copy the overrides that were given by that name.

        A copy applies on this node at once, and does not depend on etcd; `_save_copies` then shares it.
        """
        labels = self._labels.get(vs.name or "")
        if labels is None or vs_name(vs) in labels:
            return
        labels.append(vs_name(vs))
        named = [override for override in self.overrides if override.given_as == vs.name]
        for override in sorted(named, key=lambda override: override.created_at, reverse=True):
            copy = replace(override, service=vs_name(vs), makes_exception=False)
            present = self.overrides.all_of(copy.key)
            if not any(replace(copy, cluster=other.cluster).replaces(other) for other in present):
                self.overrides.set(copy.key, [*present, replace(copy, cluster=False)])
                self._copies.append(copy)
                self._report("override_set", f"Override extended: {_describe(copy)}", **_subject(copy))

    def _labels_in_use(self) -> Labels:
        names = {override.given_as for override in self.overrides}
        return {name: self._labels[name] for name in sorted(names & self._labels.keys())}

    async def _save_copies(self, copies: list[Override]) -> None:
        await self._save()
        present = set(self.overrides)
        shared = [copy for copy in copies if copy.cluster and replace(copy, cluster=False) in present]
        if shared and self.share is not None:
            try:
                await self.share(shared)
            except ApiError as error:
                log.event(f"Extended overrides apply only on this node: {error}")

    def report_empty_pool(self, service: ServiceState) -> None:
        """Report when overrides leave a virtual server without a usable server, and when that ends."""
        # Nothing can have changed for a service with usable servers, unless some service is recorded as
        # empty.
        if service.usable and not self.emptied:
            return
        name, identity = vs_name(service.vs), service.vs.identity
        staying = (server for server in service.servers if not server.rs.is_leaving)
        # `usable` takes the overrides into account, while `serving` and `weight` do not. So the overrides are
        # taken for the cause if no server is usable although one would serve.
        is_empty = not service.usable and any(server.serving and server.weight for server in staying)
        if is_empty and identity not in self.emptied:
            self.emptied.add(identity)
            text = f"VS {name}: every server that is up is drained or disabled"
            self._report("pool_emptied_by_override", text, service=name)
            log.condition("no_server", text, service=name)
        elif not is_empty and identity in self.emptied:
            self.emptied.discard(identity)
            self._report("pool_refilled", f"VS {name} has a usable server again", service=name)

    # ------------------------------------------------------------ requests

    async def put(self, *overrides: Override) -> bool:
        """Apply these overrides. Returns whether they are saved for a restart."""
        after = self.overrides.after(overrides)  # a copy with these, and without those that they replace
        # Overrides are only replaced here, so no deletion needs an author.
        return await self.change({override.key: after.all_of(override.key) for override in overrides}, by="")

    async def delete(self, overrides: Sequence[Override], by: str) -> None:
        ended = set(overrides)
        wanted = {
            key: [other for other in self.overrides.all_of(key) if other not in ended]
            for key in dict.fromkeys(override.key for override in overrides)
        }
        await self.change(wanted, by)

    async def change(self, wanted: Mapping[Key, Sequence[Override]], by: str) -> bool:
        """Give each key exactly the wanted overrides. Returns whether they are saved for a restart.

        `by` is logged as the author of the deletion of overrides that nothing replaces.
        """
        changed: list[Override] = []
        for key, overrides in wanted.items():
            present = self.overrides.all_of(key)
            unchanged = set(present).intersection(overrides)
            added = [override for override in overrides if override not in unchanged]
            removed = [override for override in present if override not in unchanged]
            self.overrides.set(key, overrides)
            self._report_change(added, removed, by)
            changed += added + removed
        return await self._apply(changed)

    def _report_change(self, added: Sequence[Override], removed: Sequence[Override], by: str) -> None:
        for new in added:
            text = _describe(new)
            others = [
                old for old in removed if new.replaces(old) and (old.by, old.reason) != (new.by, new.reason)
            ]
            for old in others[:MAX_NAMED]:
                text += f"; this replaces: {_describe(old)}"
            if len(others) > MAX_NAMED:
                text += f"; and {len(others) - MAX_NAMED} more"
            self._report("override_set", text, by=new.by, **_subject(new))
        for old in removed:
            if not old.is_active(self._clock()):
                self._report_expiry(old)
            elif not any(new.replaces(old) for new in added):
                text = f"Override deleted by {by}: {old.target_text()} was {_state(old)}"
                self._report("override_deleted", text, by=by, **_subject(old))

    def _report_expiry(self, override: Override) -> None:
        text = f"Override expired: {override.target_text()} was {_state(override)}"
        self._report("override_expired", text, **_subject(override))

    async def _apply(self, changed: Iterable[Override]) -> bool:
        self._on_change(changed)
        self._schedule_expiry()
        return await self._save()

    def _report(self, kind: str, text: str, **fields: object) -> None:
        log.info(text, kind=kind, **fields)
        self._event_log.record(kind, text, reason="operator", **fields)

    # ------------------------------------------------------------ expiry

    def _schedule_expiry(self) -> None:
        if self._expiry_timer is not None:
            self._expiry_timer.cancel()
            self._expiry_timer = None
        end = self.overrides.next_end()
        if end is not None:
            self._wait_until(end)

    def _wait_until(self, end: float) -> None:
        """Call `_expire` at the Unix time `end`. The system's clock can be set meanwhile, so it is read again
        every CLOCK_INTERVAL.
        """
        seconds_left = end - self._clock()
        loop = asyncio.get_running_loop()
        if seconds_left > CLOCK_INTERVAL:
            self._expiry_timer = loop.call_later(CLOCK_INTERVAL, self._wait_until, end)
        else:
            self._expiry_timer = loop.call_later(max(seconds_left, 0.0) + TIMER_SLACK, self._expire)

    def _expire(self) -> None:
        expired = self.overrides.expired(self._clock())
        self.overrides.remove(*expired)
        for override in expired:
            self._report_expiry(override)
        if expired:
            self._on_change(expired)
            self._save_soon()
        self._schedule_expiry()

    # ------------------------------------------------------------ file

    async def _save(self) -> bool:
        """Return whether the overrides are on the disk. The calls that come during a write share the next."""
        if not self.is_persistent:
            return False
        self._saves_requested += 1
        number = self._saves_requested
        async with self._write_lock:
            if self._saves_done < number:
                covered = self._saves_requested
                is_saved = await asyncio.to_thread(self._state.save, FILE, self._file_content())
                self._saves_done = covered
                self._on_saved(successful=is_saved)
            return not self.unsaved

    def _file_content(self) -> Json:
        """Return what to store. The prevailing override of each target comes last."""
        entries: list[Any] = []
        for key in self.overrides.by_key:
            entries += (override.as_stored() for override in reversed(self.overrides.all_of(key)))
        return {"overrides": entries, "names": self._labels_in_use()}

    def _save_soon(self) -> None:
        self._start_write(self._save())

    def _start_write(self, write: Coroutine[Any, Any, Any]) -> None:
        task = asyncio.get_running_loop().create_task(write)
        self._writes.add(task)
        task.add_done_callback(self._writes.discard)

    def _on_saved(self, *, successful: bool) -> None:
        """Retry after a failure: otherwise a restart would apply an override that was deleted."""
        if successful and self.unsaved:
            log.info("Overrides are saved again")
        elif not successful and not self.unsaved:
            log.condition(
                "state_not_saved",
                "Cannot save overrides: a restart would restore the previous ones; retrying",
            )
        self.unsaved = not successful
        self._retry_delay = 0.0 if successful else next_pause(self._retry_delay)
        if self._retry_timer is not None:
            self._retry_timer.cancel()
            self._retry_timer = None
        if self.unsaved:
            self._retry_timer = asyncio.get_running_loop().call_later(self._retry_delay, self._save_soon)


def _parse_saved(saved: Json) -> Saved:
    names = typed(saved.get("names", {}), dict)
    return Saved(parse_overrides(saved), {name: typed(labels, list) for name, labels in names.items()})


def parse_overrides(saved: Json) -> list[Override]:
    return parse_each(typed(saved["overrides"], list), from_json)


def _subject(override: Override) -> dict[str, str]:
    """Return the fields of an event that say what the override is for."""
    service = {"service": override.service} if override.service else {}
    return {"server": override.server, **service}


def _state(override: Override) -> str:
    state = {"drain": "drained", "disable": "disabled"}.get(override.action.value)
    return state or f"at {override.action_text()}"


def _describe(override: Override) -> str:
    until = ""
    if override.expires_at:
        until = time.strftime(" until %Y-%m-%d %H:%M:%S", time.localtime(override.expires_at))
    reason = f": {override.reason}" if override.reason else ""
    return f"{override.target_text()} {_state(override)} by {override.by}{until}{reason}"

"""Overrides of operators: kept over a restart, ended when they expire, and logged.

An override drains or disables a real server, or sets its weight, without an edit of the configuration. Its
`key` is its target: a service and a server. A target can have several overrides with different reasons, of
which one prevails. `Overrides.by_key` has that one, and `all_of` lists them all, the prevailing one first.

The overrides of the cluster come from etcd through `share`, and those of this node alone from `put`.
`overrides` has both sets, without the `hidden` ones: overrides of the cluster that were ended on this node
only. Those stay hidden until the cluster replaces or ends them.

Overrides are in `overrides.json` of the state directory. Without a state directory they end with this
process, and the control API says so.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, ClassVar, Final, NamedTuple

from keepalive_py.component import Component
from keepalive_py.config.blocks.virtual_server import ServiceIdentity
from keepalive_py.config.model import Config
from keepalive_py.control.ending_command import ending_command
from keepalive_py.control.event_log import EventLog
from keepalive_py.health.membership import assign_overrides
from keepalive_py.health.messages.names import vs_name
from keepalive_py.health.override import Key, Override, Overrides, by_target, from_json
from keepalive_py.health.service_state import ServiceState
from keepalive_py.node.orders import OrderStore
from keepalive_py.system import clocks, disk, log
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.stored import Format, Json, parse_each, renamed, typed
from keepalive_py.system.tasks import cancel_and_wait, start_task

__all__ = ["OverrideStore"]


def _from_version_1(saved: Json) -> Json:
    entries = typed(saved["overrides"], list)
    return {"overrides": [renamed(entry, since="created_at", until="expires_at") for entry in entries]}


FILE: Final = Format("overrides.json", 2, {1: _from_version_1})
MAX_NAMED: Final = 5  # replaced overrides in one line of the log


class Saved(NamedTuple):
    overrides: Sequence[Override] = ()
    hidden: Sequence[Override] = ()
    spared: Mapping[str, Collection[str]] = {}
    followed_ends: Collection[str] = ()


class OverrideStore(OrderStore[Override], Component):
    """The component that holds this node's overrides.

    `on_change` gets the overrides whose real servers need another weight now.
    """

    name: ClassVar[str] = "overrides"

    def __init__(
        self, state: StateDirectory, event_log: EventLog, on_change: Callable[[Iterable[Override]], None]
    ) -> None:
        super().__init__(self.name)
        self.saver.on_turn = self._report_saving
        self.overrides = Overrides()
        self.hidden = Overrides()
        self.local: dict[Override, None] = {}  # those of `overrides` that only this node has
        self.followed_ends: set[str] = set()  # the ends in etcd that must not be applied again
        self.emptied: set[ServiceIdentity] = set()  # services that overrides have left without a server
        self.is_persistent = bool(state)  # a StateDirectory without a path is false
        self.is_loaded = False
        # Hooks that the daemon sets. `on_loaded` is called only if the disk was late.
        self.on_loaded: Callable[[], None] = lambda: None
        self.on_stored: Callable[[], None] = lambda: None
        self.on_assigned: Callable[[ServiceState], None] = lambda service: None
        self._state = state
        self._event_log = event_log
        self._on_change = on_change
        self._config: Config | None = None
        self._has_heard_cluster = False
        self._late_restore: asyncio.Task[None] | None = None

    async def prepare(self, config: Config) -> None:
        """At the start, load the overrides of the last process that have not expired."""
        if self._config is not None:
            return
        self._config = config
        loading = self._state.start_load(FILE, _parse_saved)
        if await loading.wait_async():
            self._watch(self._restore(loading.result() or Saved()))
        else:
            # The disk is slow. Do not delay the start, and apply the overrides when they arrive.
            self._late_restore = start_task(self._restore_late(loading), self.name)

    async def configure(self, config: Config) -> None:
        self._config = config
        if self.emptied:
            self.emptied &= {vs.identity for vs in config.virtual_servers}

    def idle_changes(self, before: Config, after: Config) -> Iterator[str]:
        if not self.overrides.by_key:
            return
        former = {vs.identity: vs for vs in before.virtual_servers}
        for vs in after.virtual_servers:
            old = former.get(vs.identity, vs)
            weights = {} if old is vs else {rs.endpoint: rs.weight for rs in old.real_servers}
            for rs in (
                rs for rs in vs.real_servers if weights and weights.get(rs.endpoint, rs.weight) != rs.weight
            ):
                if override := self.overrides.of(vs, rs.endpoint):
                    yield (
                        f"weight {rs.weight} of {rs.endpoint} in {vs_name(vs)} has no effect under an "
                        f"override: {_describe(override)}; to end it: {ending_command(override.as_json())}"
                    )

    async def _restore_late(self, loading: disk.Job[Saved | None]) -> None:
        saved = await loading.result_whenever() or Saved()
        self._apply(self._restore(saved), saved.hidden)
        self.on_loaded()

    def _restore(self, saved: Saved) -> list[Override]:
        """Add the saved overrides that no newer one has replaced, and return them."""
        now = clocks.now()
        restored = [
            override
            for of_target in by_target(saved.overrides).values()
            # Of equal rank the first prevails, and the file has the prevailing override last.
            for override in reversed(of_target)
            if override.is_active(now)
            and not (override.cluster and self._has_heard_cluster)
            and not any(newer.replaces(override) for newer in self.overrides.all_of(override.key))
        ]
        self.overrides.add(restored)
        self.overrides.remove(*saved.hidden)
        self.overrides.spared.update(saved.spared)
        self.hidden.add(saved.hidden)
        self.followed_ends.update(saved.followed_ends)
        self._watch(saved.hidden)
        self._note(restored)
        for override in restored:
            log.info(f"Override restored: {_describe(override)}", server=override.server)
        self.is_loaded = True
        return restored

    def _note(self, added: Sequence[Override]) -> None:
        """List the local overrides, and note the present addresses of names that 0.11.0 has stored."""
        self.local.update(dict.fromkeys(override for override in added if not override.cluster))
        spared = self.overrides.spared
        names = {each.given_as for each in added if each.given_as and not each.by_name} - spared.keys()
        found: dict[str, list[str]] = {}
        for vs in self._config.virtual_servers if names and self._config else ():
            if vs.name and vs.name in names:
                found.setdefault(vs.name, []).append(vs_name(vs))
        spared.update(found)

    def status(self) -> Mapping[str, Any]:
        overrides = self.overrides.by_key.values()
        return {"persisted": self.is_persistent, "overrides": [override.as_json() for override in overrides]}

    async def close(self, *, keep_table: bool) -> None:
        if self._late_restore is not None:
            await cancel_and_wait([self._late_restore])
        await self._close()

    # ------------------------------------------------------------ table

    def assign(self, service: ServiceState) -> None:
        """Give the real servers of a service their overrides."""
        assign_overrides(service, self.overrides, clocks.now())
        self.on_assigned(service)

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

    def put(self, *overrides: Override) -> None:
        after = self.overrides.after(overrides)  # a copy with these, and without those that they replace
        # Overrides are only replaced here, so no deletion needs an author.
        self.change({override.key: after.all_of(override.key) for override in overrides}, by="")

    def delete(self, overrides: Iterable[Override], by: str) -> None:
        """End overrides on this node. Those of the cluster are hidden."""
        wanted = {}
        for key, found in by_target(overrides).items():
            present = self.overrides.all_of(key)
            ended = set(found).intersection(present)
            self.hidden.add(override for override in ended if override.cluster)
            wanted[key] = [other for other in present if other not in ended]
        self.change(wanted, by)

    def shared(self) -> list[Override]:
        return [override for override in self._orders() if override.cluster]

    def share(self, values: Mapping[Key, Sequence[Override]], by: str) -> None:
        """Take the overrides that the cluster has for these keys."""
        self._has_heard_cluster = True
        wanted = {}
        for key, shared in values.items():
            hidden = set(self.hidden.all_of(key))
            if not hidden.issubset(shared):
                self.hidden.set(key, hidden.intersection(shared))
                self._apply((), ())
            local = (override for override in self.overrides.all_of(key) if not override.cluster)
            wanted[key] = [*(override for override in shared if override not in hidden), *local]
        self.change(wanted, by)

    def change(self, wanted: Mapping[Key, Sequence[Override]], by: str) -> None:
        """Give each key exactly the wanted overrides.

        `by` is logged as the author of the deletion of overrides that nothing replaces.
        """
        all_added: list[Override] = []
        all_removed: list[Override] = []
        for key, overrides in wanted.items():
            present = self.overrides.all_of(key)
            unchanged = set(present).intersection(overrides)
            added = [override for override in overrides if override not in unchanged]
            removed = [override for override in present if override not in unchanged]
            self.overrides.set(key, overrides)
            self._report_change(added, removed, by)
            all_added += added
            all_removed += removed
        if all_added or all_removed:
            self._apply(all_added, all_removed)

    async def is_saved(self) -> bool:
        """Wait for the disk, and return whether a restart would find the overrides that apply now."""
        return await self.saver.flush() and self.is_persistent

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
            if not old.is_active(clocks.now()):
                text = f"Override expired: {old.target_text()} was {_state(old)}"
                self._report("override_expired", text, **_subject(old))
            elif not any(new.replaces(old) for new in added):
                text = f"Override deleted by {by}: {old.target_text()} was {_state(old)}"
                self._report("override_deleted", text, by=by, **_subject(old))

    def _apply(self, added: Sequence[Override], removed: Sequence[Override]) -> None:
        for override in removed:
            self.local.pop(override, None)
        self._note(added)
        self._changed(added)
        self._on_change([*added, *removed])
        self.on_stored()

    def _report(self, kind: str, text: str, **fields: object) -> None:
        log.info(text, kind=kind, **fields)
        self._event_log.record(kind, text, reason="operator", **fields)

    # ------------------------------------------------------------ expiry and file

    def _orders(self) -> list[Override]:
        return [*self.overrides, *self.hidden]

    def _end_expired(self, now: float) -> None:
        self.delete([override for override in self.overrides if not override.is_active(now)], by="")
        self.hidden.remove(*(override for override in self.hidden if not override.is_active(now)))

    def _report_saving(self) -> None:
        if self.saver.has_failed:
            text = "Cannot save overrides: a restart would restore the previous ones; retrying"
            log.condition("state_not_saved", text)
        else:
            log.info("Overrides are saved again")

    def _prepare_write(self) -> Callable[[], bool]:
        if not self.is_persistent:
            return lambda: True
        if self.overrides.spared:
            names = {each.given_as for each in self._orders() if not each.by_name}
            self.overrides.spared = {
                name: each for name, each in self.overrides.spared.items() if name in names
            }
        copy = self.overrides.after(())
        return partial(self._write, copy, dict(copy.spared), list(self.hidden), sorted(self.followed_ends))

    def _write(
        self,
        overrides: Overrides,
        spared: Mapping[str, Collection[str]],
        hidden: list[Override],
        ends: list[str],
    ) -> bool:
        entries = [each.as_json() for key in overrides.by_key for each in reversed(overrides.all_of(key))]
        content = {
            "overrides": entries,  # the prevailing override of each target comes last
            "hidden": [override.as_json() for override in hidden],
            "spared": spared,
            "followed_ends": ends,
        }
        return self._state.save(FILE, content)


def _parse_saved(saved: Json) -> Saved:
    spared = typed(saved.get("spared", saved.get("names", {})), dict)
    return Saved(
        parse_overrides(saved),
        parse_each(typed(saved.get("hidden", []), list), from_json),
        {name: [typed(each, str) for each in typed(services, list)] for name, services in spared.items()},
        [typed(each, str) for each in typed(saved.get("followed_ends", []), list)],
    )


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

"""Reloads: load the configuration again, check it, apply it, and go back if the kernel refuses it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from keepalive_py.config.known_blocks import KnownBlocks
from keepalive_py.config.model import Config
from keepalive_py.config.pool_change import PoolChange
from keepalive_py.config.tools.diff import Change, diff
from keepalive_py.config.tools.render import as_json
from keepalive_py.daemon.components import BasicParts, Components
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.history import ConfigHistory, load_generation
from keepalive_py.daemon.reload.left_out import LeftOut
from keepalive_py.daemon.reload.loading import Load, LoadedConfig
from keepalive_py.daemon.reload.output_files import OutputFiles
from keepalive_py.daemon.reload.pool_update import PoolUpdate, with_pools
from keepalive_py.daemon.reload.preview import MAX_SHOWN
from keepalive_py.daemon.reload.reload_checks import (
    CONFIRM,
    HostFacts,
    PendingReload,
    Reason,
    Verdict,
    judge,
    new_warnings,
    start_obstacle,
)
from keepalive_py.daemon.reload.running_config import RunningConfig
from keepalive_py.daemon.status import dump
from keepalive_py.dataclasses import dataclass, replace
from keepalive_py.errors import KeepaliveError
from keepalive_py.notify.launcher import ScriptCredentials
from keepalive_py.sources.registered import PoolTexts
from keepalive_py.system import disk, log, log_setup
from keepalive_py.system.conditions import Condition, evidence_of, unwritten
from keepalive_py.system.gc_control import loading_config
from keepalive_py.system.late_imports import ProgramReplaced
from keepalive_py.system.pacing import ProcessorClock
from keepalive_py.system.systemd import ServiceNotifier

if TYPE_CHECKING:
    from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
    from keepalive_py.daemon.live_pools import LivePools
    from keepalive_py.dataplane.writer import TableWriter

__all__ = ["RejectedReload", "Reloader"]

UNDONE: Final = "the kernel refused a step, all of it is undone"
TRY_AGAIN: Final = "the files still have the edit: correct it, and try it again"
MAX_LOGGED: Final = 20  # changes of a reload in the log


@dataclass(frozen=True, slots=True)
class RejectedReload:
    """A configuration that does not run. `pending`: it only waits for confirmation."""

    at: float
    why: str
    digest: str
    diagnostics: tuple[dict[str, Any], ...]
    pending: PendingReload | None = None
    remedy: str = ""
    reasons: tuple[Reason, ...] = ()  # what a confirmation may accept
    is_undone: bool = False  # because the kernel refused a step; a confirmation applies it without an undo

    @classmethod
    def create(cls, loaded: LoadedConfig, verdict: Verdict) -> RejectedReload:
        mistakes = [*loaded.losses, *(each for each in loaded.errors if not each.is_loss)]
        diagnostics = tuple(map(as_json, (mistakes or loaded.diagnostics)[:MAX_SHOWN]))
        return cls(
            time.time(),
            verdict.refusal,
            loaded.capture.digest,
            diagnostics,
            verdict.pending,
            verdict.remedy,
            verdict.reasons,
            verdict.is_undone,
        )

    def as_json(self) -> dict[str, Any]:
        return {
            "at": round(self.at, 3),
            "why": self.why,
            "remedy": self.remedy,
            "reasons": [reason.text for reason in self.reasons],
            "digest": self.digest,
            "diagnostics": list(self.diagnostics),
        }


class Reloader:
    """Owns the running configuration and its reloads. `run` serves the requests one after the other;
    `requested` set during a reload causes another one. `grow_for` adds the parts that a file needs."""

    def __init__(
        self,
        options: Options,
        running: RunningConfig,
        basic: BasicParts,
        grow_for: Callable[[Config], Awaitable[None]],
        history: ConfigHistory,
        load: Load,
        credentials: ScriptCredentials,
        systemd: ServiceNotifier,
        requested: asyncio.Event,
        flag_file: str,
    ) -> None:
        self.options = options
        self.running = running
        self.history = history
        self.load_config = load
        self.applied_at = time.time()
        self.changes: tuple[str, ...] = ()  # of the last reload
        self.verified: bool | None = None  # whether the table was as desired after it; None: not read
        self.rejected: RejectedReload | None = None  # the last one, until a reload succeeds
        self.is_reloading = False
        self.next_generation = 0  # load this generation instead of the files
        self.is_confirmed = False  # the next reload accepts the reasons of the last refusal
        self.waived: tuple[Reason, ...] = ()  # by a confirmation of the last reload
        self.warnings: list[str] = []  # that were new at the last reload
        self.lock = asyncio.Lock()  # held by whatever changes the running configuration or the components
        self.components = basic.components()
        self._live_pools: LivePools | None = None
        self._pools: PoolTexts | None = None  # the latest offer; the disk may be behind it
        self._balancer: LoadBalancer | None = None
        self._reloads = 0  # without a load balancer, which counts them otherwise
        self._grow_for = grow_for
        self._event_log = basic.event_log
        self._watch = basic.watch
        self._credentials = credentials
        self._systemd = systemd
        self._flag_file = flag_file
        self._requested = requested
        self._waiting: list[asyncio.Future[None]] = []
        self._outputs = OutputFiles()
        self._log_file = Condition()
        self._left_out = LeftOut(running, self._complete)
        self.other_work = ProcessorClock()  # stands still during reloads
        files = running.loaded.instead_of
        if files is not None and not running.loaded.pinned:
            remedy = "" if start_obstacle(options, files) else CONFIRM
            reasons = judge(options, running.loaded, files, is_start=True).reasons
            self.rejected = RejectedReload.create(files, Verdict(running.loaded.why, remedy, reasons=reasons))

    def wait_reloaded(self) -> asyncio.Future[None]:
        """Request a reload. Returns a future that is done after it."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(done)
        self._requested.set()
        return done

    def use(self, components: Components, balancer: LoadBalancer, live_pools: LivePools) -> None:
        """Continue with all parts of the daemon."""
        self.components, self._balancer = components, balancer
        self._live_pools = live_pools
        balancer.statistics.reloads += self._reloads

    async def run(self) -> None:
        self._left_out.start()
        try:
            while True:
                await self._requested.wait()
                async with self.lock:
                    with self.other_work.stopped():
                        await self._serve_reload()
        finally:
            await self._left_out.close()

    async def _complete(self, before: LoadedConfig, after: LoadedConfig) -> None:
        """Run the same configuration with scripts or keys that it lacked. Raises KeepaliveError."""
        async with self.lock:
            if self.running.loaded is not before or after.config is None:
                return
            facts = await self._host_facts(after.config)
            if why := facts.obstacle or "; ".join(facts.losses):
                raise KeepaliveError(why)
            self.is_reloading = True
            try:
                await self.activate(after)
            finally:
                self.is_reloading = False

    async def _serve_reload(self) -> None:
        self._requested.clear()
        waiting, self._waiting = self._waiting, []
        self.is_reloading = True
        self._systemd.reloading()
        log.info("Reloading ...")
        try:
            await self.reload()
        except Exception as error:  # the boundary: a bug must not end the load balancer
            log.hold_failure("reload", error)
            self.rejected = RejectedReload.create(
                LoadedConfig(None, ()), Verdict("internal error, see the log")
            )
            self._systemd.ready("reload failed: internal error")
        else:
            if self.rejected is None:
                log.end_failure("reload")
        finally:
            self.is_reloading = False
            for done in waiting:
                if not done.done():
                    done.set_result(None)

    async def on_started(self) -> None:
        """Report and save the first configuration."""
        self._report_running()
        self._watch.start(self.running.loaded)
        await self._save(self.running.loaded)

    async def _save(self, loaded: LoadedConfig) -> None:
        if self._balancer is not None:
            await self._balancer.save_owned(self.running.config)
        await self.history.save(loaded, self.applied_at)

    async def offer_pools(self, pools: PoolTexts) -> dict[str, str]:
        """Change the pools of the running configuration, and return those that it refuses, with the reason.

        This is no reload: the files and a refusal of them do not count, and it uses no generation."""
        async with self.lock:
            self._pools, self.is_reloading = pools, True
            try:
                update = PoolUpdate(self.options, self.running.loaded, self.load_config, pools)
                with loading_config():
                    loaded = await disk.run_reader(update.load)
                if loaded is not None:
                    config = await self._with_servers(loaded, is_reload=False)
                    self._credentials.replace(loaded.policy)
                    await self.change_pools(loaded, config)
                    self._report_running()
            finally:
                self.is_reloading = False
        return update.refused

    async def change_pools(self, loaded: LoadedConfig, config: Config) -> None:
        """Run `config`, which is `loaded` with the servers that its pools have now. The caller holds `lock`.

        A template can make more than real servers depend on its pools. Only then is this a reload."""
        change = PoolChange.between(self.running.config, config)
        if change is None or self._balancer is None:
            await self._log_changes(loaded)
            await self._reconfigure(loaded, config, is_pool_change=True)
            if self._balancer is not None:
                await self._balancer.save_owned(config)
            return
        await self.components.prepare_pools(change)
        try:
            await self._balancer.change_pools(loaded, change)
        finally:
            if self.running.config is config:  # otherwise the next change includes this one
                await self.components.follow_pools(change)

    # ------------------------------------------------------------ reload

    async def reload(self) -> None:
        """Load the configuration, and apply it unless it is rejected or must be confirmed first."""
        is_confirmed, self.is_confirmed = self.is_confirmed, False
        self._watch.on_read_start()
        try:
            loaded = await self.load()
        except ProgramReplaced as error:
            self._reject(LoadedConfig(None, ()), Verdict(str(error)))
            return
        except disk.DiskStalled as error:
            self._reject(LoadedConfig(None, ()), Verdict(evidence_of(error), "mend the disk, and reload"))
            return
        self._watch.on_read(loaded, self.running.loaded)
        last, digest = self.rejected, loaded.capture.digest
        shown = None if last is None else last.reasons
        verdict = await self.verdict(loaded, is_confirmed=is_confirmed, shown=shown)
        path = self.running.config.global_defs.reload_check_config
        if path is not None and loaded.config is not None and loaded.exit_status_of_test:
            self._outputs.write_diagnostics(path, loaded)
        if verdict.refusal:
            log.log_diagnostics(() if verdict.pending else loaded.errors)
            await self.components.reread_files()
            self._reject(loaded, verdict)
        else:
            log.log_diagnostics(loaded.diagnostics)
            for remark in loaded.remarks:
                log.event(remark)
            self.waived = verdict.reasons
            for reason in self.waived[:MAX_LOGGED]:
                log.event(f"Reload: accepted by the confirmation: {reason.text}")
            was_undone = last is not None and last.digest == digest and last.is_undone
            await self._apply(loaded, may_undo=self.options.rollback and not (is_confirmed and was_undone))

    async def load(self) -> LoadedConfig:
        """Load the next configuration in a thread, so that probes go on. Raises DiskStalled."""
        name = self.running.config.global_defs.reload_file
        with self._outputs.flag_file(None if name is None else name or self._flag_file), loading_config():
            return await disk.run_reader(self._load)

    def _load(self) -> LoadedConfig:
        return self.with_offered_pools(self._load_texts())

    def with_offered_pools(self, loaded: LoadedConfig) -> LoadedConfig:
        if self._pools is None or loaded.config is None or "cluster" not in loaded.config.extensions:
            return loaded
        return with_pools(self.options, loaded, self.load_config, self._pools)

    def _load_texts(self) -> LoadedConfig:
        number, self.next_generation = self.next_generation, 0
        files = self.load_config(self.options, known=self.running.loaded.known or KnownBlocks())
        if not number:
            return files
        why = f"an operator went back to generation {number}"
        older = load_generation(self.options, self.history.generations, number, files, why, self.load_config)
        if older is None:
            return replace(files, config=None, why=f"generation {number} is gone or damaged")
        return replace(older, pinned=True)

    async def verdict(
        self, loaded: LoadedConfig, *, is_confirmed: bool = False, shown: Collection[Reason] | None = None
    ) -> Verdict:
        """Judge a configuration; the caller holds `lock`. The components try out users' code, so they get
        only one that could run, at least after a confirmation."""
        ask = partial(
            judge, self.options, self.running.loaded, loaded, is_confirmed=is_confirmed, shown=shown
        )
        verdict = await asyncio.to_thread(ask)
        if loaded.config is None or verdict.is_final:
            return verdict
        facts = await self._host_facts(loaded.config)
        return verdict if facts == HostFacts() else await asyncio.to_thread(ask, facts)

    async def _host_facts(self, config: Config) -> HostFacts:
        try:
            await self._grow_for(config)
        except KeepaliveError as error:
            return HostFacts(obstacle=str(error))
        if obstacle := await self.components.reload_obstacle(config):
            return HostFacts(obstacle=obstacle)
        return HostFacts(
            losses=await self.components.reload_losses(config),
            closures=await self.components.reload_closures(config),
            deviations=await self.components.reload_deviations(config),
        )

    def _reject(self, loaded: LoadedConfig, verdict: Verdict) -> None:
        why, pending = verdict.refusal, verdict.pending
        kind, text = "reload_refused", "Reload refused"
        if pending is not None:
            kind, text = "reload_pending_confirmation", "Reload waits for confirmation"
        line = f"{text}, the running configuration stays: {why}; {verdict.remedy}".removesuffix("; ")
        log.condition("reload_pending" if pending else "reload_refused", line, kind=kind, is_error=True)
        self.rejected = RejectedReload.create(loaded, verdict)
        self._systemd.ready(f"{text.lower()}: {why}")
        self._event_log.record(kind, f"{text}: {why}", reason="configuration")

    async def _apply(self, loaded: LoadedConfig, *, may_undo: bool) -> None:
        previous, applied_before = self.running.loaded, self.applied_at
        writer = self._balancer.writer if self._balancer else None
        known_errors = set(writer.step_error_log.logged) if writer else set()
        self.verified = None
        await self._log_changes(loaded)
        await self.activate(loaded)
        if may_undo and writer and (why := writer.step_error_log.first_new(known_errors)):
            await self.activate(previous)
            self.applied_at = applied_before
            self._reject(loaded, Verdict(f"{UNDONE}: {why}", CONFIRM, reasons=self.waived, is_undone=True))
            await self._save(previous)
            return
        self.verified = await _verify_table(writer) if writer and self.options.rollback else None
        self.rejected, self.warnings = None, new_warnings(previous, loaded)
        await self._save(loaded)
        log.info("Reload complete")
        self._event_log.record("reload_complete", f"Reloaded: {self.running.summary()}")

    async def go_back(self, previous: LoadedConfig, generation: int, failure: str) -> None:
        """Run `previous` again, because the running configuration has failed its trial. The files stay for
        the operator. While they do not change, a start also runs `generation` in their place."""
        async with self.lock:
            self.is_reloading = True
            try:
                failed = self.running.loaded
                failed_generation = self.history.current
                files = failed.instead_of or failed
                try:
                    loaded = await disk.run_reader(lambda: self.with_offered_pools(previous))
                except disk.DiskStalled:
                    loaded = previous  # going back matters more than today's registered servers
                loaded = replace(
                    loaded,
                    generation=generation,
                    instead_of=files,
                    why="they have failed their trial",
                    pinned=bool(generation),
                )
                await self._log_changes(loaded)
                await self.activate(loaded)
                refusal = f"its trial has failed, and it is undone: {failure}"
                self._reject(files, Verdict(refusal, TRY_AGAIN, reasons=self.waived))
                await self._save(loaded)
                if failed_generation is not None and failed_generation.number != generation:
                    await self.history.mark_failed(failed_generation)
            finally:
                self.is_reloading = False

    async def _log_changes(self, loaded: LoadedConfig) -> None:
        previous, config = self.running.written, loaded.config
        assert config is not None
        with loading_config():
            changes = await asyncio.to_thread(diff, previous, config)
        self.changes = _log_changes(changes)
        # Before the table changes: if this process is killed meanwhile, the next one must know all of them.
        if self._balancer is not None:
            await self._balancer.save_owned(previous, config)

    async def activate(self, loaded: LoadedConfig) -> None:
        """Make `loaded` the running configuration. Returns when the table is as desired, or was refused."""
        config = await self._with_servers(loaded, is_reload=True)
        self._credentials.replace(loaded.policy)
        if path := self.options.log_file:
            self._log_file.do(log_setup.OUTPUTS.reopen, unwritten(path), f"Unable to reopen {path}")
        await self._reconfigure(loaded, config, is_pool_change=False)
        self._report_running()

    async def _with_servers(self, loaded: LoadedConfig, *, is_reload: bool) -> Config:
        if self._live_pools is not None:
            return await self._live_pools.fill(loaded, is_reload=is_reload)
        assert loaded.config is not None
        return loaded.config

    async def _reconfigure(self, loaded: LoadedConfig, config: Config, *, is_pool_change: bool) -> None:
        await self.components.prepare(config)
        try:
            if self._balancer is not None:
                await self._balancer.reload(loaded, config, is_pool_change=is_pool_change)
            else:
                self.running.replace(loaded)
                self._reloads += 1
            self.applied_at = time.time()
        finally:  # the components hold their verdicts until then
            await self.components.configure(self.running.config)
        await self._event_log.write_down()

    def _report_running(self) -> None:
        """Say which configuration runs: to the log, to systemd, and in the files that it asks for."""
        config, loaded = self.running.written, self.running.loaded
        self._left_out.on_configured()
        with log.guard("config_save_dir"):
            self._outputs.on_configured(config)
        if self.options.dump_config:
            with log.guard("the dump of the configuration"):
                for line in dump.parent_data(config, {}).splitlines():
                    log.info(line)
        if not config.virtual_servers and not config.vrrp_instances:
            log.event("There is no virtual server in the configuration: nothing to do")
        instead = f"; generation {loaded.generation}, not the files" if loaded.instead_of else ""
        self._systemd.ready(self.running.summary() + instead)


async def _verify_table(writer: TableWriter) -> bool | None:
    """Return whether the kernel's table is as it was written; None if it cannot be read."""
    try:
        differences = await writer.differences()
    except (KeepaliveError, OSError) as error:
        log.event(f"IPVS table cannot be read back: {error}")
        return None
    if differences:
        writer.schedule_read()
        log.event(f"IPVS table is not as it was written, reading it again: {differences[0]}")
    return not differences


def _log_changes(changes: Sequence[Change]) -> tuple[str, ...]:
    lines = tuple(map(str, changes))
    if lines:
        log.info(f"Reload: {len(lines)} change(s)")
    for change in changes[:MAX_LOGGED]:
        log.info(f"  {change}", **change.subjects())
    if len(lines) > MAX_LOGGED:
        log.info(f"  and {len(lines) - MAX_LOGGED} more")
    return lines

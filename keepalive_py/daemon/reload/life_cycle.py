"""The life cycle of a configuration. `states` has its table, and `Reloader` does the steps.

A signal, `--watch`, the API and a rollout each submit a request. Requests are served one after the other, and
a trial belongs to its request. So going back takes away nothing but the change that was tried.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from keepalive_py.control.reloads import ChangeTrial, Reload, ReloadRequest, Standing, TrialResult
from keepalive_py.daemon.reload.held_edits import HeldEdit
from keepalive_py.daemon.reload.history import refusal_at_start
from keepalive_py.daemon.reload.loading import LoadedConfig
from keepalive_py.daemon.reload.rejected import RejectedReload
from keepalive_py.daemon.reload.reload_checks import (
    CONFIRM,
    Reason,
    Verdict,
    judge,
    new_warnings,
    start_obstacle,
)
from keepalive_py.daemon.reload.reloader import MAX_LOGGED, Reloader
from keepalive_py.daemon.reload.states import RULES, State, Treatment
from keepalive_py.dataclasses import replace
from keepalive_py.system import disk, log
from keepalive_py.system.conditions import evidence_of
from keepalive_py.system.late_imports import ProgramReplaced
from keepalive_py.system.tasks import cancel_and_wait, start_task

__all__ = ["LifeCycle"]

UNDONE: Final = "the kernel refused a step, all of it is undone"
INTERRUPTED: Final = "the daemon has ended during the trial"
INTERNAL_ERROR: Final = "internal error, see the log"
TRY_AGAIN: Final = (
    "the files still have the edit: correct it, and try it again; "
    "`keepalive-ctl reload --confirm` applies it without a trial"
)
LOADED_BY_WATCH: Final = "the files were running before this trial, since --watch loads each edit without one"
NOTHING_READ: Final = LoadedConfig(None, ())


class QueuedReload(Reload):
    """A request in the queue. `last_refusal` is what its operator can have seen."""

    def __init__(
        self, request: ReloadRequest, last_refusal: RejectedReload | None, *, has_waited: bool
    ) -> None:
        super().__init__(request)
        self.last_refusal = last_refusal
        self.has_waited = has_waited


class LifeCycle:
    """Owns the state of the files. `signalled` asks for a plain reload."""

    def __init__(
        self, reloader: Reloader, signalled: asyncio.Event, create_trial: Callable[[], ChangeTrial]
    ) -> None:
        self.state = State.ACCEPTED  # of the files as they were read last
        self.rejected: RejectedReload | None = None  # the last one, until a reload succeeds
        self.waived: tuple[Reason, ...] = ()  # by a confirmation of the last reload
        self.warnings: list[str] = []  # that were new at the last reload
        self._reloader = reloader
        self._running = reloader.running
        self._history = reloader.history
        self._held = reloader.history.held
        self._signalled = signalled
        self._create_trial = create_trial
        self._reloads: deque[QueuedReload] = deque()  # the first one is being served
        self._submitted = asyncio.Event()

    # ------------------------------------------------------------ start

    async def recall(self) -> None:
        """Continue in the state for which `history.load_at_start` has chosen the running configuration."""
        await asyncio.to_thread(self._held.load)
        loaded = self._running.loaded
        if loaded.instead_of is None:
            return
        self._describe_files(
            loaded.instead_of, otherwise=State.ROLLED_BACK if loaded.pinned else State.REFUSED
        )

    async def on_started(self) -> None:
        """Report and save the first configuration."""
        files = self._running.loaded.instead_of
        if self.state is State.FAILED and files is not None:
            tried = await asyncio.to_thread(self._history.generations.newest)
            if tried is not None and tried.digest == files.capture.digest:
                await self._history.mark_failed(tried)
        await self._reloader.on_started()
        if self.state is State.ACCEPTED:
            await self._held.forget_refusals()
            await self._held.release(self._running.loaded.capture)

    def _describe_files(self, files: LoadedConfig, otherwise: State) -> None:
        """Take the state of files that do not run, and show the reasons as their refusal did."""
        loaded = self._running.loaded
        options = self._reloader.options
        held = self._held.find(files.capture)
        self.state = otherwise if held is None else held.state
        if held is None and otherwise is not State.REFUSED:
            return
        objections = self.failed_trials(files)
        reasons = judge(options, loaded, files, objections=objections, is_start=True).reasons
        remedy = TRY_AGAIN if objections else CONFIRM
        if start_obstacle(options, files):
            remedy = ""
        why = loaded.why if held is None else held.summary
        self.rejected = RejectedReload.create(files, Verdict(why, remedy, reasons=reasons))

    # ------------------------------------------------------------ requests

    @property
    def is_busy(self) -> bool:
        return bool(self._reloads)

    def submit(self, request: ReloadRequest) -> Reload:
        """Have the request served after the earlier ones. It joins an equal one that waits at the end."""
        self._submitted.set()
        if len(self._reloads) > 1 and self._reloads[-1].request == request:
            return self._reloads[-1]
        if self.state is State.ON_TRIAL and self._reloads and not self._reloads[0].stopped.done():
            log.info("The reload waits for the end of a trial")
        self._reloads.append(QueuedReload(request, self.rejected, has_waited=self.is_busy))
        return self._reloads[-1]

    async def wait_for_trial(self) -> None:
        if self.state is State.ON_TRIAL and self._reloads:
            log.info("The upgrade waits for the end of a trial")
            await self._reloads[0].result()

    def stop_trials(self, reason: str) -> None:
        """Have the running trial and the waiting ones fail at once."""
        for reload in self._reloads:
            reload.stop_trial(reason)

    async def run(self) -> None:
        signals = start_task(self._follow_signals(), "the signals for a reload")
        self._reloader.left_out.start()
        try:
            while True:
                await self._submitted.wait()
                while self._reloads:
                    result = await self._serve(self._reloads[0])
                    self._reloads.popleft().outcome.set_result(result)
                self._submitted.clear()
        finally:
            while self._reloads:
                self._reloads.popleft().outcome.cancel()
            await cancel_and_wait([signals])
            await self._reloader.left_out.close()

    async def _follow_signals(self) -> None:
        while True:
            await self._signalled.wait()
            self._signalled.clear()
            self.submit(ReloadRequest())

    async def _serve(self, reload: QueuedReload) -> TrialResult:
        if reload.stopped.done():
            return reload.stopped.result()
        try:
            result = await self._install(reload.request) or await self._reload(reload)
        except Exception as error:  # the boundary: a bug must not end the load balancer
            log.hold_failure("reload", error)
            self.rejected = RejectedReload.create(NOTHING_READ, Verdict(INTERNAL_ERROR))
            if self.state is State.ON_TRIAL:
                self.state = State.FAILED
            self._reloader.report_internal_error()
            return TrialResult(failure=INTERNAL_ERROR)
        if self.rejected is None:
            log.end_failure("reload")
        return result

    async def _install(self, request: ReloadRequest) -> TrialResult | None:
        """Have the cluster write its file. Return the result if that ends the request."""
        if request.shared is None:
            return None
        try:
            return None if await request.shared.install() else TrialResult()
        except OSError as error:
            return TrialResult(failure=f"{error.filename or request.shared.path}: {error.strerror}")

    async def _reload(self, reload: QueuedReload) -> TrialResult:
        request = reload.request
        async with self._reloader.changing():
            loaded, verdict = await self._read_and_judge(reload)
            if verdict.refusal:
                log.log_diagnostics(() if verdict.pending else loaded.errors)
                await self._reloader.reread_files()
                return await self._refuse(request, loaded, verdict)
            if request.trial_seconds is None:
                return await self._apply(request, loaded, verdict) or await self._accept(request, loaded)
            if loaded.instead_of is None:
                await self._held.forget_refusals()  # now, since a later refusal is that of later files
        return await self._try(reload, request.trial_seconds, loaded, verdict)

    # ------------------------------------------------------------ verdicts

    async def _read_and_judge(self, reload: QueuedReload) -> tuple[LoadedConfig, Verdict]:
        request = reload.request
        try:
            loaded = await self._reloader.read(request)
            objections = await self._objections(request, loaded)
        except ProgramReplaced as error:
            return NOTHING_READ, Verdict(str(error))
        except disk.DiskStalled as error:
            return NOTHING_READ, Verdict(evidence_of(error), "mend the disk, and reload")
        ask = partial(
            self._reloader.verdict,
            loaded,
            objections=objections,
            limits_removals=request.standing is Standing.NEW,
        )
        verdict = await ask(is_confirmed=request.is_confirmed, shown=self._shown_to(reload, objections))
        if verdict.refusal and request.shared is not None and request.standing is Standing.WAY_BACK:
            shared = self._reloader.shared_text(request.shared)
            if await asyncio.to_thread(shared.has_run, loaded):
                verdict = await ask(is_confirmed=True)
        if verdict.remedy == CONFIRM and verdict.reasons == objections:
            verdict = replace(verdict, remedy=TRY_AGAIN)
        return loaded, verdict

    def _shown_to(self, reload: QueuedReload, objections: tuple[Reason, ...]) -> tuple[Reason, ...] | None:
        """Return the reasons that a confirmation accepts; None for all. A trial may have failed meanwhile."""
        if reload.last_refusal is not None:
            return reload.last_refusal.reasons
        return () if objections and reload.has_waited else None

    def failed_trials(self, files: LoadedConfig) -> tuple[Reason, ...]:
        """Return why a plain reload holds these files back, whatever else speaks against them."""
        written = self._held.written(files.capture)
        return tuple(dict.fromkeys(Reason(held.part_in(written).summary) for held in self._failed_in(files)))

    def _failed_in(self, files: LoadedConfig) -> list[HeldEdit]:
        return [held for held in self._held.all_in(files.capture) if held.holds_reloads]

    async def _objections(self, request: ReloadRequest, loaded: LoadedConfig) -> tuple[Reason, ...]:
        """A trial may try a failed edit again, but a rollout only one of the shared file."""
        if request.generation or request.standing is not Standing.NEW:
            return ()
        if request.shared is None:
            return self.failed_trials(loaded) if request.trial_seconds is None else ()
        shared = self._reloader.shared_text(request.shared)
        names = await disk.run_reader(partial(shared.names_in, loaded))
        return tuple(Reason(held.summary) for held in self._failed_in(loaded) if names.isdisjoint(held.edit))

    async def _refuse(self, request: ReloadRequest, loaded: LoadedConfig, verdict: Verdict) -> TrialResult:
        if not request.generation and loaded is not NOTHING_READ:
            for held in self._failed_in(loaded):  # what is left of a partly reverted edit now stands alone
                await self._held.add(held.part_in(self._held.written(loaded.capture)))
            self.state = await self.remember_refusal(loaded, verdict)
        self._reject(loaded, verdict)
        return TrialResult(failure=f"reload refused: {verdict.refusal}")

    async def remember_refusal(self, files: LoadedConfig, verdict: Verdict) -> State:
        """Keep a start from running files whose refusal an operator is told, and return their state."""
        state = await self._state_after(files, verdict)
        if RULES[state].at_start is Treatment.RUN:
            for held in self._held.all_in(files.capture):
                await self._held.discard(held)
        elif state is not State.FAILED:
            await self._held.add(await self._held_as(state, files, verdict.refusal))
        return state

    async def _state_after(self, files: LoadedConfig, verdict: Verdict) -> State:
        if verdict.needs_restart and verdict.is_confirmed:
            return State.NEEDS_RESTART
        if await asyncio.to_thread(refusal_at_start, self._reloader.options, self._running.loaded, files):
            return State.REFUSED_BY_HOST if verdict.is_undone else State.REFUSED
        if self._failed_in(files) and not verdict.is_undone:
            return State.FAILED
        return State.NEEDS_RESTART if verdict.needs_restart else State.REFUSED_BY_HOST

    async def _held_as(self, state: State, files: LoadedConfig, why: str) -> HeldEdit:
        new = self._held.written(files.capture)
        old = self._held.written(self._running.loaded.capture)
        return await asyncio.to_thread(lambda: HeldEdit(state, new.edit_since(old), old.edit_since(new), why))

    def _reject(self, loaded: LoadedConfig, verdict: Verdict) -> None:
        self.rejected = RejectedReload.create(loaded, verdict)
        self._reloader.report_refusal(verdict)

    # ------------------------------------------------------------ changes

    async def _apply(
        self, request: ReloadRequest, loaded: LoadedConfig, verdict: Verdict
    ) -> TrialResult | None:
        """Run a configuration that has passed the judge. Return the result if the kernel refuses it."""
        log.log_diagnostics(loaded.diagnostics)
        for remark in loaded.remarks:
            log.event(remark)
        self.waived = verdict.reasons
        for reason in self.waived[:MAX_LOGGED]:
            log.event(f"Reload: accepted by the confirmation: {reason.text}")
        previous = self._running.loaded
        applied_at = self._reloader.applied_at
        refused_step = await self._reloader.apply(loaded)
        if refused_step and self._may_undo(request, loaded):
            await self._reloader.go_back(previous, applied_at)
            undone = Verdict(f"{UNDONE}: {refused_step}", CONFIRM, reasons=self.waived, is_undone=True)
            return await self._refuse(request, loaded, undone)
        await self._reloader.verify()
        self.rejected = None
        self.warnings = new_warnings(previous, loaded)
        return None

    def _may_undo(self, request: ReloadRequest, loaded: LoadedConfig) -> bool:
        last = self.rejected
        was_undone = last is not None and last.is_undone and last.digest == loaded.capture.digest
        is_insisting = (request.is_confirmed and was_undone) or request.standing is Standing.WAY_BACK
        return self._reloader.options.rollback and not is_insisting

    async def _accept(self, request: ReloadRequest, loaded: LoadedConfig) -> TrialResult:
        await self._reloader.save()
        await self._held.release(loaded.capture)
        if request.generation:
            self.state = State.ROLLED_BACK
        elif loaded.instead_of is not None:
            self._describe_files(loaded.instead_of, otherwise=State.EDITED)
        else:
            await self._held.forget_refusals()
            self.state = State.ACCEPTED
        self._reloader.report_complete()
        return TrialResult(unverified=tuple(reason.text for reason in self.waived[:MAX_LOGGED]))

    # ------------------------------------------------------------ trials

    async def _try(
        self, reload: Reload, seconds: float, files: LoadedConfig, verdict: Verdict
    ) -> TrialResult:
        request = reload.request
        reloader = self._reloader
        shown = tuple(dict.fromkeys(effect for held in self._failed_in(files) for effect in held.effects))
        accepted = shown if request.accepts_shown else request.accepted
        on_trial = replace(await self._held_as(State.ON_TRIAL, files, INTERRUPTED), effects=shown)
        await self._held.add(on_trial)  # first, so that a crash leaves a verdict
        self.state = State.ON_TRIAL
        trial = await self._begin_trial(request)
        async with reloader.changing():
            way_back = self._way_back(files) if on_trial.edit else self._running.loaded
            if refusal := await self._apply(request, await reloader.with_present_pools(files), verdict):
                await self._held.discard(on_trial)
                return refusal
            await reloader.save(fallback=way_back.generation if on_trial.edit else 0)
            reloader.report_complete()
        result = await self._watch(trial.watch(seconds, accepted), reload, on_trial)
        if not result.failure:
            await self._pass(files)
            if reloader.options.watch and not on_trial.edit:
                return result._replace(unverified=(LOADED_BY_WATCH, *result.unverified))
            return result
        result = result._replace(effects=tuple(dict.fromkeys((*accepted, *result.effects))))
        failed = replace(on_trial, state=State.FAILED, why=result.failure, effects=result.effects)
        await trial.undo(partial(self._fail, files, failed, way_back))
        return result

    async def _begin_trial(self, request: ReloadRequest) -> ChangeTrial:
        trial = self._create_trial()
        shared = request.shared
        await trial.begin(() if shared is None else shared.had_quorum)
        if shared is not None and shared.recall_quorum is not None:
            await shared.recall_quorum(trial.with_quorum())
        return trial

    def _way_back(self, files: LoadedConfig) -> LoadedConfig:
        """Return the running configuration as it runs again after `files` have failed."""
        number = 0 if self._history.current is None else self._history.current.number
        why = "they have failed their trial"
        return replace(
            self._running.loaded, generation=number, instead_of=files, why=why, pinned=bool(number)
        )

    async def _watch(
        self, verdict: Awaitable[TrialResult], reload: Reload, on_trial: HeldEdit
    ) -> TrialResult:
        watching = asyncio.ensure_future(verdict)
        attending = start_task(self._attend_to_waiting(reload, on_trial), "the reloads behind a trial")
        try:
            await asyncio.wait((watching, reload.stopped), return_when=asyncio.FIRST_COMPLETED)
            return reload.stopped.result() if reload.stopped.done() else watching.result()
        except Exception as error:  # a change without a verdict must not stay
            log.hold_failure("reload", error)
            return TrialResult(failure=INTERNAL_ERROR)
        finally:
            await cancel_and_wait([watching, attending])

    async def _attend_to_waiting(self, reload: Reload, on_trial: HeldEdit) -> None:
        """Do what cannot wait for the trial: revoke tokens, and go back if the edit has been reverted."""
        while True:
            await self._submitted.wait()
            self._submitted.clear()
            if len(self._reloads) == 1 or reload.stopped.done():
                continue
            with contextlib.suppress(ProgramReplaced, disk.DiskStalled):  # the waiting reload reports them
                async with self._reloader.changing():
                    await self._reloader.reread_files()
                    files = await self._reloader.load(ReloadRequest())
                if on_trial.is_reverted_in(self._held.written(files.capture)):
                    reload.stop_trial("an operator has reverted the edit")

    async def _pass(self, files: LoadedConfig) -> None:
        await self._held.release(files.capture)  # first, or a crash could leave a verdict on what runs
        async with self._reloader.lock:
            await self._reloader.save()
        self.state = State.ACCEPTED if files.instead_of is None else State.EDITED
        log.info("The reload has passed its trial")

    async def _fail(self, files: LoadedConfig, failed: HeldEdit, way_back: LoadedConfig) -> None:
        tried = self._history.current
        async with self._reloader.changing():
            await self._reloader.go_back(way_back)
        await self._held.add(failed)
        if tried is not None and tried != self._history.current:
            await self._history.mark_failed(tried)
        self.state = State.FAILED
        refusal = f"its trial has failed, and it is undone: {failed.why}"
        self._reject(
            replace(files, diagnostics=()),
            Verdict(refusal, TRY_AGAIN, reasons=(*self.failed_trials(files), *self.waived)),
        )

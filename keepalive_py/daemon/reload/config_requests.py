"""Requests of the control API about the configuration: what runs, what ran before, preview, reload."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple, TypeVar

from keepalive_py.config.model import Config
from keepalive_py.config.redact import redact
from keepalive_py.control.backend import ReloadState
from keepalive_py.control.http.errors import ApiError, bad_request, unavailable
from keepalive_py.control.reloads import Reload, ReloadRequest, TrialResult
from keepalive_py.daemon.paths import paths
from keepalive_py.daemon.reload.candidate import Candidate
from keepalive_py.daemon.reload.holds import State
from keepalive_py.daemon.reload.life_cycle import LifeCycle
from keepalive_py.daemon.reload.loading import LoadedConfig, load, usual_target
from keepalive_py.daemon.reload.preview import MAX_SHOWN, describe, pending_json
from keepalive_py.daemon.reload.reload_checks import Validation
from keepalive_py.daemon.reload.reloader import Reloader
from keepalive_py.daemon.reload.shared_text import has_text
from keepalive_py.sources.registered import PoolTexts
from keepalive_py.system import disk
from keepalive_py.system.conditions import evidence_of
from keepalive_py.system.gc_control import loading_config
from keepalive_py.system.late_imports import ProgramReplaced

__all__ = ["ConfigRequests"]

RELOAD_TIMEOUT: Final = 25.0  # seconds
STOPPING: Final = "the daemon is stopping, and the reload has ended without a result"

Json = dict[str, Any]
FindRemoved = Callable[[Config], Awaitable[list[Json]]]  # the running services that a configuration lacks
T = TypeVar("T")


class DryRun(NamedTuple):
    """A reload that was validated, but not applied."""

    running: LoadedConfig | None  # None if nothing could be read; `validation` then says why
    loaded: LoadedConfig
    validation: Validation


class ConfigRequests:
    """Implements `control.backend.Configurations`.

    A generation is a saved configuration (`generations`). A trial is a reload that is watched, and rolled
    back if it does harm. A hold keeps an edit that has failed from running (`holds`). A candidate is a file
    that is not installed yet (`candidate`).

    `LifeCycle` queues the reloads, and keeps the last refused one in `rejected` until a reload succeeds.
    `Reloader` carries out their steps, and has the running configuration. A configuration's `capture` is the
    record of the texts from which it was read.
    """

    def __init__(self, reloader: Reloader, life_cycle: LifeCycle, find_removed: FindRemoved) -> None:
        self._reloader = reloader
        self._life_cycle = life_cycle
        self._find_removed = find_removed
        self._trial: Reload | None = None  # the last one that the API has asked for

    @property
    def applied_at(self) -> float:
        return self._reloader.applied_at

    def reload_state(self) -> ReloadState:
        generation = self._reloader.history.current
        rejected = self._life_cycle.rejected
        return ReloadState(
            generation.number if generation else 0,
            self._reloader.running.loaded.capture.digest,
            rejected.verdict.refusal if rejected else "",
        )

    def status(self) -> Json:
        reloader = self._reloader
        life_cycle = self._life_cycle
        running = reloader.running.loaded
        rejected = life_cycle.rejected
        options = reloader.options
        pending = rejected.verdict.pending if rejected is not None else None
        return {
            "file": options.template or options.config_file,
            "files": list(running.files),
            **self._running_fields(),
            "origin": running.origin,
            "reloading": reloader.is_reloading or life_cycle.is_busy,
            "trial": self._last_trial(),
            "verified": reloader.verified,  # whether the table was as desired after the last reload
            "refused": None if rejected is None else rejected.as_json(),
            "pending_confirmation": None if pending is None else pending_json(pending),
            "holds": [hold.as_json() for hold in life_cycle.holds],
            "kept_lists": running.kept_lists.lines()[:MAX_SHOWN],
            "last_plan": list(reloader.changes[:MAX_SHOWN]),
            "warnings": life_cycle.warnings[:MAX_SHOWN],
            # The reasons against the last reload that a confirmation has overridden.
            "waived": [reason.text for reason in life_cycle.waived] if rejected is None else [],
        }

    def summary(self) -> Json:
        rejected = self._life_cycle.rejected
        return {
            **self._running_fields(),
            "refused": None if rejected is None else rejected.verdict.refusal,
            "pending_confirmation": rejected is not None and rejected.verdict.pending is not None,
        }

    def _running_fields(self) -> Json:
        running = self._reloader.running.loaded
        generation = self._reloader.history.current
        return {
            "digest": running.capture.digest,
            "applied_at": round(self._reloader.applied_at, 3),
            "generation": generation.number if generation is not None else None,
            "state": self._life_cycle.state.value,
            "instead_of_files": running.why or None,  # why the files are not what runs
        }

    async def history(self) -> list[Json]:
        generations = await self._read_history(self._reloader.history.generations.all)
        return [generation.as_json() for generation in generations]

    async def texts(self, number: int) -> Json | None:
        generations = self._reloader.history.generations
        generation = await self._read_history(lambda: generations.find(number))
        snapshot = await self._read_history(lambda: generations.texts(number))
        if generation is None or snapshot is None:
            return None
        content = snapshot.as_json()
        # The template's values and the warnings about them are left out, because `redact` cannot recognize
        # the passwords in them.
        del content["inputs"], content["warnings"]
        return {**generation.as_json(), **content, "texts": redact(content["texts"])}

    async def _read_history(self, read: Callable[[], T]) -> T:
        """Run `read` in a thread. If the disk stalls, raise ApiError, because an empty answer would say that
        the generations are gone.
        """
        try:
            return await disk.run_reader(read)
        except disk.DiskStalled as error:
            raise unavailable(evidence_of(error)) from None

    async def preview(self, candidate: str = "") -> Json:
        """Return what a reload would do now, or after the `candidate` is installed. Raises ApiError.

        `candidate` is the token of a private copy that the client has written (`Candidate.offered`).
        """
        return await self._preview(lambda: self._load(candidate))

    async def preview_text(self, path: str, content: bytes) -> Json:
        reloader = self._reloader
        candidate = Candidate(path, content)
        return await self._preview(lambda: self._as_at_reload(load(reloader.options, candidate=candidate)))

    async def _preview(self, read: Callable[[], LoadedConfig]) -> Json:
        running, loaded, validation = await self._validate(read)
        # An edit on trial has a hold in case of a crash, which must not be shown as a failed trial.
        is_on_trial = self._life_cycle.state is State.ON_TRIAL
        if not is_on_trial:
            validation = self._life_cycle.with_held_edits(validation, loaded)
        with loading_config():  # keeps the event loop responsive while the thread computes
            preview = await asyncio.to_thread(describe, running, loaded, validation)
        failures = [] if is_on_trial else [reason.text for reason in self._life_cycle.hold_reasons(loaded)]
        removed = [] if loaded.config is None else await self._find_removed(loaded.config)
        return {
            **preview,
            "failed_trials": failures,
            "reverted_files": self._life_cycle.reverted_files(loaded),
            "removed_services": removed[:MAX_SHOWN],
        }

    async def _validate(self, read: Callable[[], LoadedConfig]) -> DryRun:
        """Validate a reload to the configuration that `read` loads."""
        reloader = self._reloader
        try:
            with loading_config():
                loaded = await disk.run_reader(read)
        except ProgramReplaced as error:  # a module must be imported, but another version is installed now
            return DryRun(None, LoadedConfig(None, ()), Validation(str(error)))
        except disk.DiskStalled as error:
            return DryRun(None, LoadedConfig(None, ()), Validation(evidence_of(error)))
        async with reloader.lock:
            return DryRun(reloader.running.loaded, loaded, await reloader.validate(loaded))

    def _load(self, token: str) -> LoadedConfig:
        """Load the files, with the candidate of this token if there is one. Blocks."""
        reloader = self._reloader
        options = self._reloader.options
        if not token:
            return self._as_at_reload(reloader.load_config(options, capture=None))
        try:
            candidate = Candidate.fetch(paths(options, reloader.running.loaded.settings).control or "", token)
        except OSError as error:
            raise bad_request("bad-value", f"`candidate` cannot be read: {error.strerror}") from None
        candidate.path = candidate.path or usual_target(options)
        return self._as_at_reload(load(options, candidate=candidate))

    def _as_at_reload(self, loaded: LoadedConfig) -> LoadedConfig:
        """Add what a reload takes from the running daemon: kept allow lists and registered servers."""
        reloader = self._reloader
        return reloader.with_offered_pools(loaded.keeping(reloader.running.loaded.kept_lists))

    async def apply(self, *, confirm: bool, keep_rollback: bool = False, keep_holds: bool = False) -> Json:
        """Reload, and return the status.

        - `confirm` accepts the reasons of the last refusal, or all reasons if there was no refusal.
        - `keep_rollback` keeps the reload from returning to files that an operator has rolled back.
        - `keep_holds` refuses an edit while an earlier one is undone, even if its files have changed since.
        """
        request = ReloadRequest(is_confirmed=confirm, ends_rollback=not keep_rollback, keeps_holds=keep_holds)
        return await self._status_after(self.submit(request))

    async def try_files(
        self, seconds: float, *, confirm: bool, accept: bool = False, keep_rollback: bool = False
    ) -> Json:
        """Reload as a trial. Raises ApiError.

        `accept` tolerates the harmful effects that earlier trials of this edit have shown. The other flags
        are those of `apply`.
        """
        if self._trial is not None and not self._trial.outcome.done():
            raise ApiError(409, "trial-running", "another reload is on trial", "wait for its result")
        self._trial = self.submit(
            ReloadRequest(
                is_confirmed=confirm,
                trial_seconds=seconds,
                accepts_shown=accept,
                ends_rollback=not keep_rollback,
            )
        )
        return await self._status_after(self._trial)

    def _last_trial(self) -> Json | None:
        if self._trial is None:
            return None
        outcome = self._trial.outcome
        if not outcome.done():
            return {"state": "running", "failure": "", "unverified": [], "effects": []}
        result = TrialResult(failure=STOPPING) if outcome.cancelled() else outcome.result()
        return {
            "state": "failed" if result.failure else "passed",
            "failure": result.failure,
            "unverified": list(result.unverified),
            "effects": [{"kind": kind, "where": where} for kind, where in result.effects[:MAX_SHOWN]],
        }

    def submit(self, request: ReloadRequest) -> Reload:
        return self._life_cycle.submit(request)

    def stop_trials(self, reason: str) -> None:
        self._life_cycle.stop_trials(reason)

    async def refusal_of_files(self) -> str:
        """Return why a reload of the files would be refused, or "". The life cycle records a refusal."""
        running, loaded, validation = await self._validate(lambda: self._load(""))
        if validation.refusal and running is not None:
            await self._life_cycle.note_refusal(loaded, validation)
        return validation.refusal

    async def runs_text(self, path: str, content: bytes) -> bool:
        """Return whether the running configuration has this content for the file. Following links touches the
        disk, so this raises OSError if the disk does not answer."""
        capture = self._reloader.running.loaded.capture
        return await disk.run(path, lambda: has_text(capture, path, content))

    async def rollback(self, number: int) -> Json:
        """Reload with generation `number` instead of the files."""
        self.stop_trials(f"an operator went back to generation {number}")
        return await self._status_after(self.submit(ReloadRequest(generation=number)))

    async def offer_pools(self, pools: PoolTexts) -> dict[str, str]:
        """Apply the registered servers without a reload. Return the refused pools, each with the reason.

        These servers may be newer than the disk, so a preview adds them too (`with_offered_pools`).
        """
        return await self._reloader.offer_pools(pools)

    async def _status_after(self, reload: Reload) -> Json:
        """Wait for the reload, at most RELOAD_TIMEOUT, and return the status."""
        finished, _ = await asyncio.wait((reload.outcome,), timeout=RELOAD_TIMEOUT)
        if reload.outcome.cancelled():
            raise unavailable(STOPPING)
        return {"finished": bool(finished), **self.status()}

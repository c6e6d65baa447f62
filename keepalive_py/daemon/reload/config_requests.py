"""Requests of the control API about the configuration: what runs, what ran before, preview, reload."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any, Final, TypeVar

from keepalive_py.config.language.characters import clean_text
from keepalive_py.config.redact import redact
from keepalive_py.control.backend import ReloadState
from keepalive_py.control.http.errors import bad_request, unavailable
from keepalive_py.daemon.paths import paths
from keepalive_py.daemon.reload.candidate import Candidate
from keepalive_py.daemon.reload.loading import LoadedConfig, load, usual_target
from keepalive_py.daemon.reload.preview import MAX_SHOWN, describe, pending_json
from keepalive_py.daemon.reload.reload_checks import (
    Verdict,
)
from keepalive_py.daemon.reload.reloader import Reloader
from keepalive_py.daemon.trial.reload_trial import ReloadTrials
from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.sources.registered import PoolTexts
from keepalive_py.system import disk
from keepalive_py.system.conditions import evidence_of
from keepalive_py.system.gc_control import loading_config
from keepalive_py.system.late_imports import ProgramReplaced

__all__ = ["ConfigRequests"]

RELOAD_TIMEOUT: Final = 25.0  # seconds

Json = dict[str, Any]
T = TypeVar("T")


class ConfigRequests:
    """Implements `control.backend.Configurations`."""

    def __init__(self, reloader: Reloader, trials: ReloadTrials) -> None:
        self._reloader = reloader
        self._trials = trials

    @property
    def applied_at(self) -> float:
        return self._reloader.applied_at

    def reload_state(self) -> ReloadState:
        reloader = self._reloader
        generation, rejected = reloader.history.current, reloader.rejected
        return ReloadState(
            generation.number if generation else 0,
            reloader.running.loaded.capture.digest,
            reloader.is_reloading,
            rejected.why if rejected else "",
            rejected is not None and rejected.pending is not None,
        )

    def status(self) -> Json:
        reloader = self._reloader
        running, rejected, options = reloader.running.loaded, reloader.rejected, reloader.options
        pending = rejected.pending if rejected is not None else None
        return {
            "file": options.template or options.config_file,
            "files": list(running.files),
            **self._running(),
            "origin": running.origin,
            "reloading": reloader.is_reloading or self._trials.is_running,
            "trial": self._trials.last_trial(),
            "verified": reloader.verified,
            "refused": None if rejected is None else rejected.as_json(),
            "pending_confirmation": None if pending is None else pending_json(pending),
            "last_plan": list(reloader.changes[:MAX_SHOWN]),
            "warnings": reloader.warnings[:MAX_SHOWN],
            "waived": [reason.text for reason in reloader.waived] if rejected is None else [],
        }

    def summary(self) -> Json:
        rejected = self._reloader.rejected
        return {
            **self._running(),
            "refused": None if rejected is None else rejected.why,
            "pending_confirmation": rejected is not None and rejected.pending is not None,
        }

    def _running(self) -> Json:
        running, generation = self._reloader.running.loaded, self._reloader.history.current
        return {
            "digest": running.capture.digest,
            "applied_at": round(self._reloader.applied_at, 3),
            "generation": generation.number if generation is not None else None,
            "instead_of_files": running.why or None,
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
        del content["inputs"], content["warnings"]  # passwords in values cannot be recognized
        return {**generation.as_json(), **content, "texts": redact(content["texts"])}

    async def _read_history(self, read: Callable[[], T]) -> T:
        """Raises ApiError: an empty answer would say that the generations are gone."""
        try:
            return await disk.run_reader(read)
        except disk.DiskStalled as error:
            raise unavailable(evidence_of(error)) from None

    async def preview(self, candidate: str = "") -> Json:
        """Return what a reload would do now, or after the `candidate` is installed. Raises ApiError."""
        running, loaded, verdict = await self._judge(candidate)
        with loading_config():
            return await asyncio.to_thread(describe, running, loaded, verdict)

    async def _judge(self, candidate: str) -> tuple[LoadedConfig | None, LoadedConfig, Verdict]:
        """Return the running configuration, the new one, and the verdict on it."""
        reloader = self._reloader
        try:
            with loading_config():
                loaded = await disk.run_reader(lambda: self._load(candidate))
        except ProgramReplaced as error:
            return None, LoadedConfig(None, ()), Verdict(str(error))
        except disk.DiskStalled as error:
            return None, LoadedConfig(None, ()), Verdict(evidence_of(error))
        async with reloader.lock:
            return reloader.running.loaded, loaded, await reloader.verdict(loaded)

    def _load(self, token: str) -> LoadedConfig:
        reloader, options = self._reloader, self._reloader.options
        if not token:
            return reloader.with_offered_pools(reloader.load_config(options, None))
        try:
            candidate = Candidate.fetch(paths(options, reloader.running.loaded.settings).control or "", token)
        except OSError as error:
            raise bad_request("bad-value", f"`candidate` cannot be read: {error.strerror}") from None
        candidate.path = candidate.path or usual_target(options)
        return reloader.with_offered_pools(load(options, candidate=candidate))

    async def apply(self, *, confirm: bool) -> Json:
        """Reload. `confirm` accepts the reasons of the last refusal, or any if there was none."""
        self._reloader.is_confirmed |= confirm
        return await self._reload()

    async def try_files(self, seconds: float, *, confirm: bool) -> Json:
        """Reload as a trial. Raises ApiError."""
        trial = self._trials.start(seconds, confirm=confirm)
        finished, _ = await asyncio.wait((trial,), timeout=RELOAD_TIMEOUT)
        return {"finished": bool(finished), **self.status()}

    async def refusal_of_files(self) -> str:
        _, _, verdict = await self._judge("")
        return verdict.refusal

    async def runs_text(self, path: str, content: bytes) -> bool:
        """Raises OSError if the disk does not answer: the file may be read through a link."""
        capture = self._reloader.running.loaded.capture
        return await disk.run(path, lambda: _has_text(capture, path, content))

    async def rollback(self, number: int) -> Json:
        """Reload with generation `number` instead of the files."""
        self._reloader.next_generation = number
        return await self._reload()

    async def offer_pools(self, pools: PoolTexts) -> dict[str, str]:
        return await self._reloader.offer_pools(pools)

    async def _reload(self) -> Json:
        finished, _ = await asyncio.wait((self._reloader.wait_reloaded(),), timeout=RELOAD_TIMEOUT)
        return {"finished": bool(finished), **self.status()}


def _has_text(capture: ConfigSnapshot, path: str, content: bytes) -> bool:
    """A template and its values are kept as text, without a byte order mark or CR."""
    file = Candidate(path, content)
    if capture.inputs is not None:
        for name, text in capture.inputs.texts.items():
            if file.replaces(name):
                with contextlib.suppress(UnicodeDecodeError):
                    return text == clean_text(content)
    return any(text == content and file.replaces(name) for name, text in capture.texts.items())

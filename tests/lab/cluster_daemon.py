"""The daemon of a simulated host: the real life cycle and history, with a model of files and clients.

The first word of a file says how it behaves. `invalid` has a loss, so that a reload refuses it and a start
runs it. `unusable` has one that only a running daemon finds. `damaged` has one that a start
does not run either. `bad` cuts clients off, and `only NAME` does so on that node.
"""

import asyncio
import contextlib
import os
from types import SimpleNamespace
from unittest import mock

from keepalive_py.component import Component
from keepalive_py.config.build import language
from keepalive_py.config.language.diagnostics import Diagnostic, Grade, Severity
from keepalive_py.config.language.source import Documents
from keepalive_py.config.model import Config
from keepalive_py.config.outline import Outline
from keepalive_py.config.preprocess.line_reader import LineReader, ReadOptions
from keepalive_py.config.reasons import Reason, ReasonKind
from keepalive_py.control.reloads import TrialResult, VersionOrigin
from keepalive_py.daemon.components import Components
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload import config_requests, history, holds, reload_checks, reloader
from keepalive_py.daemon.reload.history import ConfigHistory, choose_at_start
from keepalive_py.daemon.reload.life_cycle import LifeCycle
from keepalive_py.daemon.reload.loading import LoadedConfig
from keepalive_py.daemon.reload.running_config import RunningConfig
from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.system import disk, log

OPTIONS = Options(config_history=4)
CONFIG, UNUSABLE = Config(), Config()
GRAMMAR = language({}).top
LOST_QUORUM = ("quorum_lost", "shop")


def nothing(*_, **__):
    return ()


class WholeFile(LineReader):
    def skip_body(self, logical, line):
        return False


def outline_of(capture, **_):
    """Each file is one setting, with its text as the value."""
    texts = {path: f"{path} {text.decode()}" for path, text in capture.texts.items()}
    return Outline((WholeFile(path, Documents(texts), ReadOptions()) for path in texts), GRAMMAR)


@contextlib.contextmanager
def without_disk():
    """Run the jobs of the disk as the loop's threads do, and leave out what needs a real configuration."""

    def start(_path, work, **_):
        return SimpleNamespace(wait_async=lambda: asyncio.to_thread(work), is_done=True)

    with (
        mock.patch.multiple(
            disk, start=start, run_reader=asyncio.to_thread, run=lambda _, work: asyncio.to_thread(work)
        ),
        mock.patch.multiple(reloader, loading_config=contextlib.nullcontext, diff=nothing),
        mock.patch.object(config_requests, "loading_config", contextlib.nullcontext),
        mock.patch.object(reload_checks, "changes_by_absence", nothing),
        mock.patch.object(holds, "outline_of", outline_of),
        mock.patch.object(history, "_names_nothing", nothing),
        mock.patch.object(log, "log_diagnostics", nothing),
        mock.patch.object(os.path, "realpath", str),
    ):
        yield


class ModelDaemon(Component):
    """One process on a host, and its only component."""

    name = "model"

    def __init__(self, host, world):
        self._host = host
        self._world = world
        self._last_read = {}
        self.signalled = asyncio.Event()
        components = Components()
        components.add(self)
        basic = SimpleNamespace(
            components=lambda: components,
            event_log=self,
            watch=SimpleNamespace(start=nothing, on_read_start=nothing, on_read=self._on_read),
        )
        outside = SimpleNamespace(replace=nothing, reloading=nothing, ready=nothing)
        self.running = RunningConfig(choose_at_start(OPTIONS, host.state, self._load))
        self.history = ConfigHistory(host.state, OPTIONS.config_history)
        steps = reloader.Reloader(
            OPTIONS,
            self.running,
            basic,
            self._ensure_assembly_for,
            self.history,
            self._load,
            outside,
            outside,
            "",
        )
        self.life_cycle = LifeCycle(steps, self.signalled, lambda: ModelTrial(host, world))
        self.requests = config_requests.ConfigRequests(steps, self.life_cycle, None)

    @property
    def texts(self):
        return self.running.loaded.capture.texts

    @property
    def request(self):
        """The one that is being served; None at the start."""
        return next((reload.request for reload in self.life_cycle._queue), None)

    def _load(self, _options, capture=None, known=None, candidate=None):
        paths = self._host.paths
        if candidate is not None:
            files = {path: candidate.read(path) for path in paths if candidate.replaces(path)}
            texts = {path: files.get(path, self._world.files[path]) for path in paths}
            capture = ConfigSnapshot(paths[0], texts=texts)
        is_reload = capture is None and hasattr(self, "requests")
        capture = capture or ConfigSnapshot(paths[0], texts={path: self._world.files[path] for path in paths})
        if is_reload:
            self._world.on_read(self._host, capture.texts)
        texts = capture.texts.values()
        losses = tuple(text.decode() for text in texts if text.startswith(b"invalid"))
        config = UNUSABLE if any(text.startswith(b"unusable") for text in texts) else CONFIG
        cut = tuple(
            Diagnostic(Severity.ERROR, "missing-brace", text.decode(), grade=Grade.DAMAGE)
            for text in texts
            if text.startswith(b"damaged")
        )
        return LoadedConfig(config, cut, disabled=losses, capture=capture)

    def _on_read(self, loaded, _running):
        self._last_read = loaded.capture.texts

    async def _ensure_assembly_for(self, _config):
        pass

    async def review_reload(self, config):
        is_lost = config is UNUSABLE and self.running.written is not UNUSABLE
        return [Reason(ReasonKind.HOST_LOSS, "a check cannot run")] if is_lost else []

    async def configure(self, _config):
        if self.request.origin is not VersionOrigin.NEW:
            self._host.untried.add(self._host.running)
        self._world.on_running(self._host)
        await asyncio.sleep(0.1)

    def record(self, kind, *_, **__):
        if kind == "reload_refused" and not self.request.generation:
            self._world.on_refused(self._host, self._last_read)
        elif kind == "reload_complete":
            self._world.on_complete(self._host)

    async def render_all(self):
        pass


class ModelTrial:
    """The trial of a host with one service. While `World.fails_trials`, an unrelated fault misleads it."""

    def __init__(self, host, world):
        self._host = host
        self._world = world
        self._has_worked = False

    def _works(self):
        return not any(map(self._host.fails_with, self._host.daemon.texts.values()))

    async def begin(self, had_quorum=()):
        self._has_worked = "shop" in had_quorum or self._works()
        await asyncio.sleep(0.05)

    def with_quorum(self):
        return ["shop"] if self._has_worked else []

    async def require(self, _tests, _config):
        return ""  # the service always has clients

    async def watch(self, seconds, accepted=()):
        await asyncio.sleep(seconds / 2)
        is_worse = self._world.fails_trials or (self._has_worked and not self._works())
        if is_worse and LOST_QUORUM not in accepted:
            return TrialResult(failure="shop has lost its quorum", effects=(LOST_QUORUM,))
        await asyncio.sleep(seconds / 2)
        self._world.on_passed(self._host)
        return TrialResult()

    async def undo(self, go_back):
        await go_back()

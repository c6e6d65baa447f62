"""`--watch`: reload when the configuration files change, or the tokens and certificates that they name."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, ClassVar

from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.config.preprocess.includes import escaped
from keepalive_py.config.references import references
from keepalive_py.daemon.reload.loading import LoadedConfig
from keepalive_py.system import log

if TYPE_CHECKING:
    from keepalive_py.daemon.reload.file_watch import FileWatch

__all__ = ["ConfigWatch"]


class ConfigWatch(Component):
    """The component that calls `reload` after a change of the files.

    It is told about every configuration that was read, also a rejected one, because the operator will correct
    those files next.
    """

    name: ClassVar[str] = "config_watch"

    def __init__(self, reload: Callable[[], None], *, enabled: bool) -> None:
        self._reload = reload
        self._enabled = enabled
        self._watch: FileWatch | None = None

    def start(self, loaded: LoadedConfig) -> None:
        if self._enabled:
            from keepalive_py.daemon.reload.file_watch import FileWatch  # imports watchdog

            with log.attempt(self.name, "start"):
                self._watch = FileWatch(self._reload, log.event)
                # If a saved generation runs, its files were not read from the disk and may be gone, which is
                # no change.
                files = () if loaded.generation else loaded.files
                self._watch.configure(_patterns(loaded), loaded.begun, files)
                self._watch.on_applied(loaded.files)

    async def configure(self, config: Config) -> None:
        if self._watch is not None:
            self._watch.on_applied(config.files)

    def on_read_start(self) -> None:
        """Remember the files as they are now: later changes cause another reload."""
        with log.guard(self.name):
            if self._watch is not None:
                self._watch.mark()

    def on_read(self, loaded: LoadedConfig, running: LoadedConfig) -> None:
        """Watch the files of the new and the running configuration. A broken file may have lost `include`
        lines that its correction will bring back.
        """
        with log.attempt(self.name):
            if self._watch is not None:
                self._watch.configure((*_patterns(loaded), *_patterns(running)), loaded.begun)

    async def release(self, *, keep_table: bool) -> None:
        if self._watch is not None:
            self._watch.close()


def _patterns(loaded: LoadedConfig) -> tuple[str, ...]:
    """Return the patterns of all files that a reload reads. Tracked files take effect without one."""
    config = loaded.config or Config()
    named = {reference.name for reference in references(config) if reference.kind == "file"}
    tracked = {file.path for file in config.track_files.values()}
    return (*loaded.watched, *map(escaped, sorted(named - tracked)))

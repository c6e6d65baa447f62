"""The files that keepalived writes at a reload: reload_file, reload_check_config and config_save_dir."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Iterator
from functools import partial

from keepalive_py.config.model import Config
from keepalive_py.config.tools.writer import write
from keepalive_py.daemon.reload.loading import LoadedConfig
from keepalive_py.system import disk, log
from keepalive_py.system.atomic_write import append_text, open_for_writing, write_atomic
from keepalive_py.system.conditions import Condition, unwritten
from keepalive_py.text import as_utf8

__all__ = ["OutputFiles"]


class OutputFiles:
    """The writer of these files. A file that cannot be written is reported as a problem, and retried."""

    def __init__(self) -> None:
        self._condition = Condition()
        self._flag_file: str | None = None  # that of the last reload

    @contextlib.contextmanager
    def flag_file(self, path: str | None) -> Iterator[None]:
        """Create the file `path` for the duration of the body, as a sign to other programs that they must not
        change the configuration now.
        """
        self._flag_file = path
        is_needed = True

        def create(path: str) -> None:
            os.close(open_for_writing(path, os.O_CREAT, 0o644))
            # A failed creation is retried in the background, perhaps after the body has ended and `is_needed`
            # has become False. Such a retry only clears the problem, and must not leave the file behind.
            if not is_needed:
                os.unlink(path)

        if path is None:
            yield
            return
        self._write(path, partial(create, path))
        try:
            yield
        finally:
            is_needed = False
            # A job replaces a waiting job with the same `key`, so removals do not pile up on a stalled disk.
            disk.start(path, partial(os.unlink, path), key=os.unlink).wait()  # an error is ignored

    def _write(self, path: str, action: Callable[[], None], error_text: str = "") -> None:
        """Run `action` in a thread of `disk`, and wait a limited time for it.

        If it fails, log `error_text` or a default text, and report a problem until a retry succeeds.
        """
        self._condition.do(partial(disk.call, path, action), unwritten(path), error_text)

    def write_diagnostics(self, path: str, loaded: LoadedConfig) -> None:
        text = "".join(f"{log.diagnostic_line(diagnostic)}\n" for diagnostic in loaded.diagnostics)
        self._write(path, partial(_append, path, text), f"Unable to write {path}")

    def on_configured(self, config: Config) -> None:
        """Write the configuration as it was understood to `config_save_dir`, with the time in the name."""
        defs = config.global_defs
        # Drop the problems and retries of files that the configuration no longer names.
        flag_file = self._flag_file if defs.reload_file == "" else defs.reload_file  # "": the default path
        self._condition.retain(filter(None, (defs.config_save_dir, defs.reload_check_config, flag_file)))
        if (directory := defs.config_save_dir) is not None:
            save = partial(_save_copy, directory, as_utf8(write(config)))
            text = f"Unable to save a copy of the configuration in {directory}"
            self._write(directory, save, text)


def _append(path: str, text: str) -> None:
    with append_text(path) as stream:
        stream.write(text)


def _save_copy(directory: str, content: bytes) -> None:
    os.makedirs(directory, mode=0o700, exist_ok=True)
    write_atomic(f"{directory}/keepalived.conf.{time.strftime('%Y%m%d-%H%M%S')}", content)

"""The files that keepalived writes at a reload: reload_file, reload_check_config and config_save_dir."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator

from keepalive_py.config.model import Config
from keepalive_py.config.tools.writer import write
from keepalive_py.daemon.reload.loading import LoadedConfig
from keepalive_py.system import log
from keepalive_py.system.atomic_write import append_text, open_for_writing, write_atomic

__all__ = ["create_flag_file", "write_config_copy", "write_diagnostics"]


@contextlib.contextmanager
def create_flag_file(path: str | None) -> Iterator[None]:
    """Let this file exist during the body: other programs then do not change the configuration."""
    if path is None:
        yield
        return
    with contextlib.suppress(OSError):
        os.close(open_for_writing(path, os.O_CREAT, 0o644))
    try:
        yield
    finally:
        with contextlib.suppress(OSError):
            os.unlink(path)


def write_diagnostics(path: str, loaded: LoadedConfig) -> None:
    text = "".join(f"{log.diagnostic_line(diagnostic)}\n" for diagnostic in loaded.diagnostics)
    try:
        with append_text(path) as stream:
            stream.write(text)
    except OSError as error:
        log.warning(f"Unable to write {path}: {error.strerror}")


def write_config_copy(config: Config) -> None:
    """Write the configuration as it was understood to `config_save_dir`, with the time in the name."""
    directory = config.global_defs.config_save_dir
    if directory is None:
        return
    try:
        os.makedirs(directory, mode=0o700, exist_ok=True)
        path = f"{directory}/keepalived.conf.{time.strftime('%Y%m%d-%H%M%S')}"
        write_atomic(path, write(config).encode("utf-8", "backslashreplace"))
    except OSError as error:
        log.warning(f"Unable to save a copy of the configuration in {directory}: {error.strerror}")

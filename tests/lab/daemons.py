"""keepalive-py and real keepalived behind one interface."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

from keepalive_py.lab.daemons import Child, Daemon, KeepalivePy
from keepalive_py.lab.namespace import Namespace
from lab.preload import Preload, shared_preload

__all__ = ["Daemon", "Keepalived", "KeepalivePy", "PreloadedKeepalivePy", "QuickKeepalivePy"]


class Keepalived(Daemon):
    """The real one: from its Debian package, or the program in the variable KEEPALIVED."""

    program = os.environ.get("KEEPALIVED", "keepalived")

    @classmethod
    def version(cls) -> tuple[int, ...]:
        """Return the version, such as (2, 2, 7)."""
        text = subprocess.run([cls.program, "--version"], capture_output=True, text=True, check=True).stderr
        return tuple(map(int, re.findall(r"\d+", text.split()[1])))


class PreloadedKeepalivePy(KeepalivePy):
    """Ours, forked from an interpreter that has it imported: many can start at once."""

    def __init__(
        self,
        namespace: Namespace,
        directory: Path,
        preload: Preload | None = None,
        *,
        options: tuple[str, ...] = (),
    ) -> None:
        super().__init__(namespace, directory, options=options)
        self._preload = preload or shared_preload()

    def _spawn(self, log: int) -> Child:
        network = self.namespace.descriptor()
        try:
            return self._preload.start(self.command(), network=network, log=log)
        finally:
            os.close(network)


# The real program, except in the user-mode kernel, where its imports take five times as long.
QuickKeepalivePy = PreloadedKeepalivePy if os.environ.get("KEEPALIVE_BOOTED") else KeepalivePy

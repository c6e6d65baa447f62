"""Leave VRRP to a `keepalived -P` that runs the same file, whichever of the two programs starts first.

If both ran VRRP, each would remove the other's addresses.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
from dataclasses import replace
from typing import ClassVar, Final

from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.daemon.options import DEFAULT_CONFIG
from keepalive_py.daemon.reload.loading import LoadedConfig, without_vrrp
from keepalive_py.daemon.reload.reloader import Reloader
from keepalive_py.dataplane.table_managers import KEEPALIVED, VRRP_ONLY, Process, processes
from keepalive_py.system import disk, forked, log
from keepalive_py.system.tasks import cancel_and_wait, start_loop

POLL_INTERVAL: Final = 1.0  # seconds
# `-f FILE` or `--use-file FILE` in a command line whose words are separated by NUL. Group 1 is the file.
FILE_OPTION: Final = re.compile(r"(?:^|\0)(?:--use-file[=\0]|-[a-zA-Z]*?f\0?)([^\0]+)")
# A line of /proc/net/raw for protocol 112 (0x70), which is VRRP. Group 1 is the socket's inode.
VRRP_SOCKET: Final = re.compile(r"^ *\d+: \w+:0070 .* 0 +(\d+) \d+ \w+ \d+$", re.MULTILINE)


class KeepalivedBeside(Component):
    """The component that looks for such a keepalived, and then turns our VRRP off.

    It does nothing if `is_on_host` is False, which means that the dataplane is only in memory.
    """

    name: ClassVar[str] = "keepalived beside"

    def __init__(self, reloader: Reloader, *, is_on_host: bool) -> None:
        self._reloader = reloader
        self._is_on_host = is_on_host
        self._task: asyncio.Task[None] | None = None

    async def before_start(self) -> None:
        """If keepalived already runs VRRP, remove VRRP from our configuration before it is applied."""
        running = self._reloader.running
        if not self._can_clash(running.config):
            return
        if loaded := await self._without_vrrp():
            running.replace(loaded)
            # End the process that was forked in advance to run VRRP.
            forked.dismiss()

    async def configure(self, config: Config) -> None:
        if self._can_clash(config) and (self._task is None or self._task.done()):
            self._task = start_loop(self._watch, self.name)

    async def release(self, *, keep_table: bool) -> None:
        await cancel_and_wait([self._task] if self._task else [])

    def _can_clash(self, config: Config) -> bool:
        """Return whether two programs could share this file: VRRP for keepalived, virtual servers for us."""
        return self._is_on_host and bool(config.vrrp_instances and config.virtual_servers)

    async def _watch(self) -> None:
        """Turn our VRRP off if such a keepalived starts later.

        The list of VRRP sockets is cheap to read, so the processes are searched only when that list changes.
        """
        known: list[str] = []
        while self._can_clash(self._reloader.running.config):
            await asyncio.sleep(POLL_INTERVAL)
            # If no file descriptor is free, the next round retries.
            with contextlib.suppress(OSError):
                sockets = vrrp_sockets()
                if sockets != known:
                    async with self._reloader.lock:
                        if loaded := await self._without_vrrp():
                            await self._reloader.activate(loaded)
                    known = sockets

    async def _without_vrrp(self) -> LoadedConfig | None:
        """If keepalived runs VRRP, turn our VRRP off for all later reloads, and return the running
        configuration without VRRP. Otherwise return None.
        """
        reloader = self._reloader
        other = await disk.run_reader(lambda: find_keepalived(reloader.options.config_file))
        if other is None:
            return None
        log.event(f"keepalived (pid {other.main_pid}) runs VRRP of this file: continuing as with --check")
        reloader.options = replace(reloader.options, run_vrrp=False)
        # `written` is the configuration as the files have it, without the servers that pools have found.
        return replace(reloader.running.loaded, config=without_vrrp(reloader.running.written))


def vrrp_sockets() -> list[str]:
    """Return the inodes of the raw sockets for protocol 112."""
    inodes = []
    for name in ("raw", "raw6"):
        with contextlib.suppress(FileNotFoundError), open(f"/proc/net/{name}") as file:
            inodes += VRRP_SOCKET.findall(file.read())
    return inodes


def find_keepalived(config_file: str) -> Process | None:
    """Return a process of keepalived in this network namespace that runs only VRRP of this file. Blocks."""
    for process in processes():
        if process.name == KEEPALIVED and any(map(VRRP_ONLY.fullmatch, process.words)):
            option = FILE_OPTION.search("\0".join(process.words))
            its_file = option[1] if option else DEFAULT_CONFIG
            # The process may have ended, or its file may not be here. `using` detects a hung disk.
            with disk.using(config_file), contextlib.suppress(OSError):
                if not os.path.samefile(its_file, config_file):
                    continue
                if os.path.samefile(f"/proc/{process.pid}/net/netlink", "/proc/net/netlink"):  # our namespace
                    return process
    return None

"""The VRRP process. The main process forks it or starts it with `python -m`, and sends it `messages`.

It has a process of its own so that adverts leave on time while the main process loads a large configuration.
If the main process ends, this one gives up its addresses. In an upgrade it goes on until the VRRP process of
the new program takes its state.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import importlib
import os
import socket
import sys
from typing import Any, Final

from keepalive_py.system import log, succession
from keepalive_py.system.atomic_write import write_setting
from keepalive_py.system.conditions import Condition
from keepalive_py.system.worker import Channel, run_worker
from keepalive_py.vrrp import messages
from keepalive_py.vrrp.actions import InterfaceSettings
from keepalive_py.vrrp.core import VrrpCore
from keepalive_py.vrrp.event_loop import VrrpLoop
from keepalive_py.vrrp.interface.linux import LinuxKernel, has_routes
from keepalive_py.vrrp.main_watch import MainWatch, SpareNotifier
from keepalive_py.vrrp.process_settings import ProcessSettings
from keepalive_py.vrrp.protocol.states import Reason, RouterState
from keepalive_py.vrrp.routers.saved import Saved, match_saved
from keepalive_py.vrrp.routers.speaker import Speaker
from keepalive_py.vrrp.scheduling import schedule

__all__ = ["main"]

NAME_FILE: Final = "/proc/self/comm"
MAX_WRITER_WAIT: Final = 2.0  # s before the state is handed over


class VrrpProcess(VrrpCore):
    """`VrrpCore` on Linux, with scheduling, a watchdog for the main process, and the handover in upgrades.

    `spare` runs the notify scripts while the main process is silent; see `main_watch`. `spare.unhandled` has
    the changes of state that neither process has handled yet. From `VrrpCore` come `speaker`, which runs the
    routers, and `interfaces`, which writes their addresses and routes. A router or group reports its state
    through its `host`.
    """

    def __init__(self, channel: Channel, state_directory: str) -> None:
        self.channel = channel
        self.kernel = LinuxKernel(state_directory)
        super().__init__(lambda message: channel.send(message), self.kernel, socket.socket)
        # Take charge of the addresses that an earlier process has recorded and that still exist.
        self.interfaces.adopt(self.kernel.record.inherited(self.kernel.table))
        self.spare = SpareNotifier()
        self.watch = MainWatch(self._on_silence, is_needed=self._depends_on_main)
        self._scheduled: ProcessSettings | None = None  # as last applied; None before the first configuration
        self._scheduling = Condition()

    def handle(self, message: object) -> None:
        self.watch.on_message()
        if isinstance(message, messages.Heartbeat):
            self.spare.confirm(message.handled)
        elif isinstance(message, messages.SpareScripts):
            self.spare.scripts = message
        super().handle(message)

    def _configure(self, message: messages.Configure) -> None:
        """Apply a configuration.

        The slow steps come before `_take_state`. In an upgrade the old process sends the adverts until that
        call, so those steps cause no gap.
        """
        process = message.settings.process
        interfaces = message.settings.interfaces
        os.umask(process.umask)
        with contextlib.suppress(OSError):
            write_setting(NAME_FILE, process.name)
        is_first = self._scheduled is None
        # Skip the slow import if it would delay adverts. That is so if `masters` continue from a previous
        # process that has ended. While that process runs, `predecessor` is the socket to it.
        adverts_are_waiting = message.masters and message.predecessor is None
        if is_first and not adverts_are_waiting:
            _preload_pyroute2(interfaces)
        gc.collect()
        gc.freeze()
        if process != self._scheduled:
            self._scheduled = process
            self._scheduling.set(schedule(process))
        saved = None if message.predecessor is None else self._take_state(message.predecessor)
        self.speaker.configure(message, saved)
        if saved:
            self._report_missed(saved)
        report_masters(self.speaker, message.inherited)
        gc.freeze()  # a collection of the long-lived objects would delay adverts

    def _notify(self, message: object) -> None:
        self.channel.send(message)
        self.spare.note(message)
        self.watch.start()  # its timer stops whenever `_depends_on_main` is false
        if self.watch.is_silent:
            # Deferred, so that the changes of addresses that are already scheduled begin first.
            asyncio.get_running_loop().call_soon(self.spare.run)

    def _depends_on_main(self) -> bool:
        """Tell whether silence of the main process matters: it owes us notify scripts, or tracker results."""
        return bool(self.spare.unhandled) or self.speaker.settings.tracks_results

    def _on_silence(self, is_silent: bool) -> None:
        if is_silent:
            log.event("The main process is silent: VRRP instances that track its results give way")
            self.spare.run()
        self.speaker.distrust_values(is_silent)

    # ------------------------------------------------------------ upgrade

    def _take_state(self, descriptor: int) -> Saved | None:
        """Get the state of the previous VRRP process, which then exits. Return None if that fails."""
        try:
            with socket.socket(fileno=descriptor) as connection:
                saved, _ = succession.ask(connection, succession.TAKE)
        except OSError as error:
            log.event(f"Cannot continue the previous VRRP process: {error}; only its masters go on")
            return None
        # "sysctls" has the values from before our changes, and "host" the state of `interfaces`.
        self.kernel.record.originals.update(saved["sysctls"])
        self.interfaces.resume(saved["host"])
        self.kernel.table.read_changes()
        return saved

    def _report_missed(self, saved: Saved) -> None:
        """Report the changes of state that happened during the upgrade, while there was no main process."""
        # What is in `unhandled` has just been reported by this process, and needs no second report.
        missed = {(kind, name) for kind, name in saved["unreported"]} - self.spare.unhandled.keys()
        for name, state in match_saved(saved, self.speaker.settings.routers).items():
            if ("INSTANCE", state["name"]) in missed:
                router = self.speaker.ports[name].router
                router.host.on_state(router, Reason.UPGRADE, state["reason"])
        for name, group in self.speaker.groups.items():
            if ("GROUP", name) in missed:
                group.host.on_group_state(group)

    async def wait_for_successor(self) -> None:
        """Keep running without a main process until the next VRRP process takes the state, and then exit.

        This returns only if no program takes over.
        """
        self.watch.is_upgrading = True
        self.watch.start()
        self.spare.unhandled.clear()  # from now on it collects the changes that no main process sees
        self.channel.send(messages.Stopped())  # only acknowledges `GoOn`: the routers keep running
        connection = await self.channel.detach()
        while connection is not None:
            # LOOK only asks for the state, and TAKE also ends this process. A closed socket gives b"".
            request = await succession.next_request(connection)
            if not request:
                return
            if request == succession.TAKE:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self.interfaces.wait_idle(), MAX_WRITER_WAIT)
                self.speaker.advertise()  # gives the successor a whole interval for its first advert
            state = {
                **self.speaker.export(),
                "host": self.interfaces.export(),
                "sysctls": dict(self.kernel.record.originals),
                "unreported": list(self.spare.unhandled),
            }
            if succession.answer(connection, state) and request == succession.TAKE:
                os._exit(0)  # no further advert, and no further change of the host


def _preload_pyroute2(interfaces: InterfaceSettings) -> None:
    """Import pyroute2 if it will be needed. That is slow, and so is best done before any router runs."""
    has_links = any(instance.has_own_links for instance in interfaces.instances)
    if has_links or has_routes(interfaces):
        with contextlib.suppress(ImportError):  # each use fails too, and reports it
            importlib.import_module("pyroute2")


async def serve(channel: Channel, received: asyncio.Queue[Any]) -> None:
    """Follow the messages of the main process until it asks for the end, or has ended itself."""
    message = await received.get()
    if not isinstance(message, messages.Configure):
        return
    loop = asyncio.get_running_loop()
    if message.alarm is not None and isinstance(loop, VrrpLoop):
        loop.use_alarm(message.alarm)  # the descriptor of the watchdog timer
    process = VrrpProcess(channel, message.state_directory)
    while message is not None and not isinstance(message, messages.Stop | messages.GoOn):
        with log.guard("VRRP"):
            process.handle(message)
        message = await received.get()
    if isinstance(message, messages.GoOn):  # an upgrade begins
        await process.wait_for_successor()
    await process.close(keep=isinstance(message, messages.Stop) and message.keep)
    # Without `Stop` the main process is gone, so the notify scripts for the stop have to run here.
    if not isinstance(message, messages.Stop):
        process.spare.run()
    channel.send(messages.Stopped())


def report_masters(speaker: Speaker, inherited: tuple[str, ...]) -> None:
    """Report the masters that were taken over from keepalived, and their groups.

    Their state has not changed, but notify scripts expect to be told the state at each start.
    """
    routers = [port.router for name, port in speaker.ports.items() if name in inherited]
    masters = [router for router in routers if router.state is RouterState.MASTER]
    for router in masters:
        router.host.on_state(router, Reason.START, "taken over from keepalived")
    for group in speaker.groups.values():
        if any(router.group is group for router in masters):
            group.host.on_group_state(group)


def main() -> int:
    return run_worker(serve, VrrpLoop)


if __name__ == "__main__":
    sys.exit(main())

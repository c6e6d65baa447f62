"""The VRRP process. The main process starts it with `python -m`, and sends it `messages`.

It has a process of its own so that adverts leave on time while the main process loads a large configuration.
If the main process ends, this one gives up its addresses.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import gc
import sys
from typing import Any, Final

from keepalive_py.system import log
from keepalive_py.system.atomic_write import write_setting
from keepalive_py.system.worker import Channel, run_worker
from keepalive_py.vrrp import messages
from keepalive_py.vrrp.interface.host_interfaces import HostInterfaces
from keepalive_py.vrrp.process_settings import ProcessSettings
from keepalive_py.vrrp.protocol.states import Reason, RouterState, Statistics
from keepalive_py.vrrp.routers.speaker import Speaker
from keepalive_py.vrrp.routers.status import describe_instances
from keepalive_py.vrrp.scheduling import schedule

__all__ = ["main"]

NAME_FILE: Final = "/proc/self/comm"
MCL_CURRENT, MCL_FUTURE = 1, 2


async def serve(channel: Channel, received: asyncio.Queue[Any]) -> None:
    """Follow the messages of the main process until it asks for the end, or has ended itself."""
    first = await received.get()
    if not isinstance(first, messages.Configure):
        return
    interfaces = HostInterfaces(
        lambda event: speaker.on_interface_event(event), first.state_directory, first.inherited
    )
    speaker = Speaker(interfaces, channel.send)
    received_again = [first]
    keep = False
    scheduled: ProcessSettings | None = None
    while (message := received_again.pop() if received_again else await received.get()) is not None:
        if isinstance(message, messages.Stop):
            keep = message.keep
            break
        with log.guard("VRRP"):
            if isinstance(message, messages.Configure):
                if message.settings.process.is_locked:
                    ctypes.CDLL(None).mlockall(MCL_CURRENT | MCL_FUTURE)
                with contextlib.suppress(OSError):
                    write_setting(NAME_FILE, message.settings.process.name)
                await speaker.configure(message.settings, message.masters, message.yielding)
                report_masters(speaker, message.inherited)
                gc.collect()
                gc.freeze()  # a collection of the long-lived objects would delay adverts
                if message.settings.process != scheduled:
                    scheduled = message.settings.process
                    schedule(scheduled)
            elif isinstance(message, messages.TrackerValues):
                speaker.on_values(message.values)
            elif isinstance(message, messages.YieldMastership):
                speaker.yield_mastership(message.reasons)
            elif isinstance(message, messages.RequestStatus):
                send_status(speaker, channel, clears=message.clears_statistics)
    if not keep:
        speaker.stop()
    await interfaces.close(keep=keep)
    channel.send(messages.Stopped())


def report_masters(speaker: Speaker, inherited: tuple[str, ...]) -> None:
    """Report the masters of a takeover, and their groups: scripts expect the state at each start."""
    routers = [port.router for name, port in speaker.ports.items() if name in inherited]
    masters = [router for router in routers if router.state is RouterState.MASTER]
    for router in masters:
        router.host.on_state(router, Reason.START, "taken over from keepalived")
    for group in speaker.groups.values():
        if any(router.group is group for router in masters):
            group.host.on_group_state(group)


def send_status(speaker: Speaker, channel: Channel, *, clears: bool) -> None:
    now = asyncio.get_running_loop().time()
    groups = {name: group.state.name for name, group in speaker.groups.items()}
    channel.send(messages.Status(describe_instances(speaker, now), groups))
    if clears:
        for port in speaker.ports.values():
            port.router.statistics = Statistics()


def main() -> int:
    return run_worker(serve)


if __name__ == "__main__":
    sys.exit(main())

"""The BFD process, which has the sockets and timers of all sessions. `supervisor` starts it.

A neighbor with the default intervals ends a session after 50 ms without packets. A thread of the main process
cannot keep that deadline: it needs the interpreter's lock, whose holder may be waiting for a processor.

The sessions go on while the main process hangs, and end when it dies. In an upgrade they go on until the next
program takes them.
"""

from __future__ import annotations

import asyncio
import gc
import os
import socket
import sys
from typing import Any

from keepalive_py.bfd import messages
from keepalive_py.bfd.priority import realtime_priority
from keepalive_py.bfd.speaker import Speaker
from keepalive_py.health.verdict import Verdict
from keepalive_py.system import log, succession
from keepalive_py.system.worker import Channel, run_worker


async def serve(channel: Channel, received: asyncio.Queue[Any]) -> None:
    """Follow the messages of the main process until it asks for the end, or has ended itself."""

    def report(name: str, verdict: Verdict) -> None:
        channel.send(messages.Changed(messages.key_of(speaker.runners[name].instance), verdict))

    speaker = Speaker(report)
    speaker.attach(asyncio.get_running_loop())
    gc.freeze()  # a collection of the long-lived objects would delay packets
    with realtime_priority():
        await _follow_messages(speaker, channel, received)


async def _follow_messages(speaker: Speaker, channel: Channel, received: asyncio.Queue[Any]) -> None:
    message = await received.get()
    while isinstance(message, messages.Configure | messages.Heartbeat):
        with log.guard("BFD"):
            if isinstance(message, messages.Heartbeat):
                channel.send(messages.Alive(speaker.discarded))
                speaker.discarded = {}
            else:
                if message.predecessor is not None:
                    _take_sessions(speaker, message.predecessor)
                speaker.apply(message.instances)
                if message.is_replacement:
                    speaker.extend_grace_periods()
        message = await received.get()
    if isinstance(message, messages.GoOn):
        channel.send(messages.Detached())
        connection = await channel.detach()
        if connection is not None:
            await wait_for_successor(speaker, connection)
    speaker.close()


def _take_sessions(speaker: Speaker, descriptor: int) -> None:
    try:
        with socket.socket(fileno=descriptor) as connection:
            speaker.resume(*succession.ask(connection, succession.TAKE))
    except OSError as error:
        log.event(f"Cannot continue the BFD sessions: {error}; starting them again")


async def wait_for_successor(speaker: Speaker, connection: socket.socket) -> None:
    """Answer the requests of the next program. This returns only if no program takes the sessions.

    A request TAKE gets the state and the sockets, and ends this process. Any other gets only the state.
    """
    while request := await succession.next_request(connection):
        state, sockets = speaker.export()
        if request != succession.TAKE:
            succession.answer(connection, state)
        elif succession.answer(connection, state, sockets):
            # Exit at once. The successor has the sessions, so no further packet may be sent, and Python's
            # cleanup should not run at real-time priority.
            os._exit(0)


if __name__ == "__main__":
    sys.exit(run_worker(serve))

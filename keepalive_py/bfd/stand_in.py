"""The process that runs the BFD sessions during an upgrade in place.

It takes sessions and sockets from the old program, and gives them to the new one (see `system.succession`).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import sys
from typing import Final

from keepalive_py.bfd.speaker import Speaker
from keepalive_py.system import succession
from keepalive_py.system.process import set_scheduler

PRIORITY: Final = 11  # of the real-time class: above VRRP, whose intervals are longer


async def serve(end: socket.socket) -> None:
    speaker = Speaker(lambda name, verdict: None)
    speaker.attach(asyncio.get_running_loop())
    with contextlib.suppress(OSError):
        set_scheduler(os.SCHED_RR, PRIORITY)
    try:
        speaker.resume(*succession.ask(end, succession.TAKE, timeout=None))
    except OSError:  # there is no upgrade after all
        return
    while request := await succession.next_request(end):
        state, sockets = speaker.export()
        if request != succession.TAKE:
            succession.answer(end, state)
        elif succession.answer(end, state, sockets):
            os._exit(0)  # no further packet, and no cleanup at real-time priority
    speaker.close()


if __name__ == "__main__":
    asyncio.run(serve(socket.socket(fileno=int(sys.argv[-1]))))

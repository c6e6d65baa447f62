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
    """Take the sessions from the old daemon over the socket `end`, and run them for the new one.

    A request TAKE gets the state and the sockets, and ends this process. Any other request gets only the
    state.
    """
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
            # Exit at once. The new daemon has the sessions, so no further packet may be sent, and Python's
            # cleanup should not run at real-time priority.
            os._exit(0)
    speaker.close()


if __name__ == "__main__":
    asyncio.run(serve(socket.socket(fileno=int(sys.argv[-1]))))

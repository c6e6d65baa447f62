"""The process that runs the BFD sessions during an upgrade in place from release 0.9.0 or an earlier one.

Those releases have the sessions in their main process. Before they execute the new program, they start this
module from its files, by name, and give it their sessions and sockets (see `system.succession`).
"""

from __future__ import annotations

import asyncio
import socket
import sys

from keepalive_py.bfd.priority import realtime_priority
from keepalive_py.bfd.process import wait_for_successor
from keepalive_py.bfd.speaker import Speaker
from keepalive_py.system import succession


async def serve(end: socket.socket) -> None:
    """Take the sessions from the old daemon over the socket `end`, and run them for the new one."""
    speaker = Speaker(lambda name, verdict: None)
    speaker.attach(asyncio.get_running_loop())
    with realtime_priority():
        try:
            speaker.resume(*succession.ask(end, succession.TAKE, timeout=None))
        except OSError:  # there is no upgrade after all
            return
        await wait_for_successor(speaker, end)
        speaker.close()


if __name__ == "__main__":
    asyncio.run(serve(socket.socket(fileno=int(sys.argv[-1]))))

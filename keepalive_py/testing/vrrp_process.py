"""The VRRP process of a simulated node: its real core, in the event loop of the test.

`WorkerProcess` is the daemon's handle of a child process: `send` goes to the child, and `on_message` gets
what the child sends. A *port* is one virtual router at run time.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable

from keepalive_py.system import log
from keepalive_py.system.worker import OnMessage, WorkerProcess
from keepalive_py.testing.kernel import MachineKernel
from keepalive_py.testing.machine import Machine
from keepalive_py.vrrp import messages
from keepalive_py.vrrp.adverts.sockets import OpenSocket
from keepalive_py.vrrp.core import VrrpCore

__all__ = ["SimulatedVrrpProcess"]


class SimulatedVrrpProcess(WorkerProcess):
    """Runs `VrrpCore` as a task instead of a child process. It has no pid, and never hangs.

    Messages arrive in the next iteration of the loop, and in their order.
    """

    def __init__(
        self, title: str, on_message: OnMessage, on_start: Callable[[], None], machine: Machine,
        open_socket: OpenSocket, booted_at: float,
    ) -> None:  # fmt: skip
        super().__init__(title, module="", on_message=on_message, on_start=on_start)
        self._machine = machine
        self._booted_at = booted_at
        self._open_socket = open_socket
        self._inbox: asyncio.Queue[object] = asyncio.Queue()
        self._core: VrrpCore | None = None
        self._task: asyncio.Task[None] | None = None

    def states(self) -> dict[str, str]:
        """Return the state of each instance."""
        ports = {} if self._core is None else self._core.speaker.ports
        return {name: port.router.state.name for name, port in ports.items()}

    async def start(self) -> None:
        self._task = asyncio.get_running_loop().create_task(self._serve(), name=self.title)
        self.on_start()

    def send(self, message: object) -> None:
        self._inbox.put_nowait(message)

    @property
    def is_connected(self) -> bool:
        return self._task is not None

    async def stop(self) -> None:
        """Wait until the task has ended. The caller must have sent `messages.Stop`."""
        self.is_stopping = True
        task = self._task
        self._task = None
        if task is not None:
            await task

    async def _serve(self) -> None:
        loop = asyncio.get_running_loop()
        context = contextvars.copy_context()

        def send(message: object) -> None:
            loop.call_soon(self._pass_on, message)

        # The test changes the machine from outside the daemon's sandbox. `context` makes VRRP handle the
        # notification inside the sandbox all the same.
        kernel = MachineKernel(self._machine, lambda function: loop.call_soon(function, context=context))
        core = self._core = VrrpCore(send, kernel, self._open_socket, lambda: loop.time() - self._booted_at)
        while True:
            message = await self._inbox.get()
            if isinstance(message, messages.Stop):
                break
            with log.guard(self.title):
                core.handle(message)
        await core.close(keep=message.keep)  # `keep`: leave the addresses, because a successor continues
        # Imitate the exit of a process. With `keep`, `close` has left the routers running. Their timers must
        # be stopped, but neither the daemon nor a peer may hear of that, so the channel and the sockets go
        # first.
        core.send = lambda message: None
        core.speaker.adverts.open_sockets(ports=())  # closes all sockets, because no router needs one
        core.speaker.stop()
        send(messages.Stopped())

    def _pass_on(self, message: object) -> None:
        with log.guard("a message between processes"):
            self._receive(message)

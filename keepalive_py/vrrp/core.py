"""The part of the VRRP process that is the same on Linux and on the simulated host of the test kit."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from keepalive_py.system import log
from keepalive_py.vrrp import messages
from keepalive_py.vrrp.adverts.sockets import OpenSocket
from keepalive_py.vrrp.interface.host_interfaces import HostInterfaces
from keepalive_py.vrrp.interface.kernel import Kernel
from keepalive_py.vrrp.protocol.states import RouterState, Statistics
from keepalive_py.vrrp.routers.speaker import STATES, Speaker, read_uptime
from keepalive_py.vrrp.routers.status import describe_instances, details, links, set_routes

__all__ = ["VrrpCore"]


class VrrpCore:
    """The virtual routers and their interfaces, controlled by the messages of the main process.

    The routers and interfaces reach the host only through `kernel` and `open_socket`, which the test kit
    replaces. `send` sends a message to the main process. On Linux, `process.VrrpProcess` extends this class,
    and overrides `_configure` and `_notify`.
    """

    def __init__(
        self,
        send: Callable[[object], None],
        kernel: Kernel,
        open_socket: OpenSocket,
        uptime: Callable[[], float] = read_uptime,
    ) -> None:
        self.send = send
        # The interfaces and the speaker need each other. The lambda looks up `self.speaker` only when an
        # event arrives, which is after the next line has set it.
        self.interfaces = HostInterfaces(lambda event: self.speaker.on_interface_event(event), kernel)
        self.speaker: Speaker = Speaker(self.interfaces, self._notify, open_socket, uptime)

    def handle(self, message: object) -> None:
        """Act on a message. The `speaker` runs the virtual routers.

        `log.attempt(NAME)` catches an exception, and shows it as a problem until the work of that name
        succeeds. STATES is the name for evaluating the routers' states.
        """
        if isinstance(message, messages.Heartbeat):
            # The echo shows the main process that this one is alive.
            self.send(message)
        elif isinstance(message, messages.Configure):
            with log.attempt("the configuration of VRRP"):
                self._configure(message)
        elif isinstance(message, messages.TrackerValues):
            # New values cause the evaluation of only some routers, so a success here does not show that an
            # earlier failure is repaired.
            with log.attempt(STATES, ends_failure=False):
                self.speaker.on_values(message.values)
        elif isinstance(message, messages.YieldMastership):
            with log.attempt(STATES):
                self.speaker.yield_mastership(message.reasons, message.unfit, message.leaving)
        elif isinstance(message, messages.SendGratuitous):
            # A port is a virtual router at run time. The speaker has one for each instance.
            port = self.speaker.ports.get(message.instance)
            if port is not None and port.router.state is RouterState.MASTER:
                port.router.host.send_gratuitous(port.router, repeat=1)
        elif isinstance(message, messages.RequestStatus):
            self._send_status(message)

    async def close(self, *, keep: bool) -> None:
        """Give up all addresses, unless `keep`."""
        if not keep:
            self.speaker.stop()
        await self.interfaces.close(keep=keep)

    def _configure(self, message: messages.Configure) -> None:
        self.speaker.configure(message)

    def _notify(self, message: object) -> None:
        self.send(message)

    def _send_status(self, request: messages.RequestStatus) -> None:
        speaker = self.speaker
        now = asyncio.get_running_loop().time()
        groups = {name: group.state.name for name, group in speaker.groups.items()}
        instances = describe_instances(speaker, now)
        if request.for_dump:
            for name, port in speaker.ports.items():
                instances[name] = {**instances[name], **details(port, speaker, self.interfaces)}
            status = messages.Status(instances, groups)
            errors = dict(speaker.adverts.errors)
            self.send(messages.Dump(status, links(self.interfaces), set_routes(self.interfaces), errors))
        else:
            self.send(messages.Status(instances, groups))
        if request.clears_statistics:
            for port in speaker.ports.values():
                port.router.statistics = Statistics()

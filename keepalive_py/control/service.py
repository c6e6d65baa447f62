"""The control API and the webhooks as a component of the daemon."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, cast

from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.control.http.errors import ErrorFunction, LogFunction
from keepalive_py.control.http.unix_socket import ControlSocket

if TYPE_CHECKING:
    from keepalive_py.config.blocks.control import ControlApi, Webhook
    from keepalive_py.control.backend import Backend
    from keepalive_py.control.http.tcp_listener import TcpListener
    from keepalive_py.control.webhooks import Webhooks


class ControlService(Component):
    """Owns the unix socket, the TCP listener and the webhooks."""

    name = "control"

    def __init__(
        self,
        host: Backend,
        path: str | None,
        warn: LogFunction,
        internal_error: ErrorFunction,
        group: str | None = None,
    ) -> None:
        """`path` is that of the unix socket; None: there is none. Members of `group` may read from it."""
        self.host = host
        self.path = path
        self.socket = ControlSocket(host, warn, internal_error, group)
        self.tcp: TcpListener | None = None  # from the first `control` block on
        self._reporters = warn, internal_error
        self.webhooks: Webhooks | None = None  # from the first `webhook` block on

    async def configure(self, config: Config) -> None:
        if self.path is not None and not self.socket.path:
            self.socket.open(self.path)
        await self.socket.recreate_if_missing()
        blocks = cast("tuple[ControlApi, ...]", config.extensions.get("control", ()))
        if blocks and self.tcp is None:
            from keepalive_py.control.http.tcp_listener import TcpListener

            self.tcp = TcpListener(self.host, *self._reporters)
        if self.tcp is not None:
            await self.tcp.configure(blocks[0] if blocks else None)
        hooks = cast("tuple[Webhook, ...]", config.extensions.get("webhook", ()))
        if hooks and self.webhooks is None:
            from keepalive_py.control.webhooks import Webhooks

            self.webhooks = Webhooks(self._reporters[0])
        if self.webhooks is not None:
            await self.webhooks.configure(hooks, self.host.event_log)

    def status(self) -> Mapping[str, Any]:
        """Return the state of each webhook."""
        return {} if self.webhooks is None else self.webhooks.status()

    async def release(self, *, keep_table: bool) -> None:
        """Stop serving the API."""
        await self.socket.close()
        if self.tcp is not None:
            await self.tcp.close()

    async def close(self, *, keep_table: bool) -> None:
        """Send the last events to the webhooks and stop them."""
        if self.webhooks is not None:
            await self.webhooks.close()

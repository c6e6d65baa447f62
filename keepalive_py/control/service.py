"""The control API on TCP and the webhooks as a component of the daemon."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, cast

from keepalive_py.component import Component
from keepalive_py.config.blocks.control import ControlApi, Webhook
from keepalive_py.config.model import Config
from keepalive_py.config.reasons import Reason, ReasonKind, reasons_of
from keepalive_py.control.backend import Backend
from keepalive_py.control.http.errors import ErrorFunction
from keepalive_py.control.http.tcp_listener import TcpListener
from keepalive_py.control.http.tokens import unknown_services
from keepalive_py.control.webhooks import Post, Webhooks
from keepalive_py.problem import Problem
from keepalive_py.system import log


class ControlService(Component):
    """Owns the TCP listener and the webhooks. `host` is the daemon, as the handlers of the API see it."""

    name = "control"

    def __init__(self, host: Backend, internal_error: ErrorFunction, post: Post) -> None:
        self.host = host
        self.tcp = TcpListener(host, internal_error)
        self.webhooks = Webhooks(post)
        self._block: ControlApi | None = None
        self._remarks: set[str] = set()  # the warnings about tokens that are logged already

    async def prepare(self, config: Config) -> None:
        """Webhooks begin before the table and the checks, so that they get the first events."""
        hooks = cast("tuple[Webhook, ...]", config.extensions.get("webhook", ()))
        await self.webhooks.configure(hooks, self.host.event_log)

    async def review_reload(self, config: Config) -> list[Reason]:
        blocks = cast("tuple[ControlApi, ...]", config.extensions.get("control", ()))
        mistakes = await self.tcp.find_new_mistakes(blocks[0]) if blocks else []
        return reasons_of(ReasonKind.BEHAVES_DIFFERENTLY, *mistakes)

    async def configure(self, config: Config) -> None:
        blocks = cast("tuple[ControlApi, ...]", config.extensions.get("control", ()))
        self._block = blocks[0] if blocks else None
        await self.tcp.configure(self._block)
        remarks = set(unknown_services(self.tcp.authenticator.tokens, config) if blocks else ())
        for remark in sorted(remarks - self._remarks):
            log.event(f"Control API: {remark}")
        self._remarks = remarks

    async def reread_files(self) -> None:
        if self._block is not None:
            await self.tcp.reread(self._block)

    def status(self) -> Mapping[str, Any]:
        """Return the state of each webhook."""
        return self.webhooks.status()

    def problems(self) -> Iterable[Problem]:
        return self.tcp.validity.problems("the API") if self.tcp.validity else ()

    async def release(self, *, keep_table: bool) -> None:
        """Stop serving the API."""
        await self.tcp.close()

    async def close(self, *, keep_table: bool) -> None:
        """Send the last events to the webhooks and stop them."""
        await self.webhooks.close()

"""The HTTP endpoint of a real server, for balancers, monitoring and operators.

| path | response |
|---|---|
| /health | 200 `ok`, or `unknown` before the modules were verified; 503 if a required module does not work |
| /modules | each module as JSON |
| /metrics | Prometheus's text format |
| /peer | the address of the client, as this application got it: from accept(2) and getpeername(2) |

The modules are the kernel modules that give applications the client's address behind FULLNAT. The endpoint is
read-only, so it needs no authentication. It reuses the HTTP router and the connection limits of the control
API.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from keepalive_py.client_address.component import ModuleManager
from keepalive_py.control.http.caller import NOBODY, Role
from keepalive_py.control.http.resource import JSON_TYPE, Call, RawResponse, Resource, Response
from keepalive_py.control.http.unix_socket import load_server
from keepalive_py.control.metrics import Exposition, module_metrics
from keepalive_py.control.resources.metrics import METRICS_TYPE
from keepalive_py.health.eligibility import Tristate
from keepalive_py.net import Endpoint
from keepalive_py.problem import Problem
from keepalive_py.system import log
from keepalive_py.system.conditions import Condition, evidence_of
from keepalive_py.system.entropy import Deferred
from keepalive_py.text import encode_text

if TYPE_CHECKING:
    from keepalive_py.control.http.server import Server

__all__ = ["Agent", "agent_resources"]

WORDS: Final = {Tristate.YES: "ok", Tristate.UNKNOWN: "unknown", Tristate.NO: "failed"}
PLAIN_TYPE: Final = "text/plain; charset=utf-8"
# `Api` expects the balancer's daemon as its host. The resources below never use it.
NO_HOST: Final[Any] = None
FAILURE: Final = Problem("control_not_served", "Cannot listen", remedy="correct `listen` in the block `toa`")


class Agent:
    """Listens at the configured addresses."""

    def __init__(self, modules: ModuleManager) -> None:
        self._resources = agent_resources(modules)
        self._servers: dict[Endpoint, Server] = {}
        self._deferred = Deferred()
        self._condition = Condition()

    async def listen(self, addresses: Iterable[Endpoint]) -> None:
        """Listen at these addresses and at no others. An address that fails is tried again."""
        configured = set(addresses)
        if configured:
            # `Deferred` delays the start while the kernel lacks entropy, and `Condition.keep` retries
            # `_listen` while that returns problems.
            await self._deferred.run(lambda: self._condition.keep(lambda: self._listen(configured), FAILURE))
        else:
            await self._deferred.cancel()
            await self._condition.end()
            await self._listen(configured)

    async def _listen(self, configured: set[Endpoint]) -> list[Problem]:
        problems = []
        for address in self._servers.keys() - configured:
            await self._servers.pop(address).close()
        for address in sorted(configured - self._servers.keys(), key=str):
            try:
                self._servers[address] = await self._serve(address)
            except OSError as error:
                problems.append(
                    replace(FAILURE, what=f"Cannot listen on {address}", evidence=evidence_of(error))
                )
        return problems

    async def _serve(self, address: Endpoint) -> Server:
        await load_server()
        from keepalive_py.control.http.application import Api
        from keepalive_py.control.http.server import serve_tcp

        api = Api(NO_HOST, self._resources, identify=lambda _: NOBODY, internal_error=log.internal_error)
        return await serve_tcp(api, address)

    async def close(self) -> None:
        await self.listen(())


def agent_resources(modules: ModuleManager) -> tuple[Resource, ...]:
    """Return the resources of the agent."""

    def resource(
        path: str, summary: str, media_type: str, respond: Callable[[Call], RawResponse]
    ) -> Resource:
        async def handle(call: Call) -> Response:
            return respond(call)

        return Resource(
            method="GET",
            path=path,
            summary=summary,
            role=Role.NOBODY,
            type=media_type,
            handler=handle,
            instant=True,
        )

    return (
        resource("/health", "Whether the modules work.", PLAIN_TYPE, lambda _: health(modules)),
        resource(
            "/modules", "Each module.", JSON_TYPE, lambda _: json_response([*modules.status().values()])
        ),
        resource("/metrics", "Metrics for Prometheus.", METRICS_TYPE, lambda _: metrics(modules)),
        resource("/peer", "The address of the client.", JSON_TYPE, peer),
    )


def health(modules: ModuleManager) -> RawResponse:
    status = modules.health()
    lines = [WORDS[status], *(f"{state.name}: {state.word()}" for state in modules.states.values())]
    text = "\n".join(lines) + "\n"
    return RawResponse(encode_text(text), PLAIN_TYPE, status=503 if status is Tristate.NO else 200)


def metrics(modules: ModuleManager) -> RawResponse:
    out = Exposition()
    module_metrics(out, modules.status().values())
    return RawResponse(list(out.chunks()), METRICS_TYPE)


def peer(call: Call) -> RawResponse:
    """Return the address that asyncio got from accept(2), and that of a new getpeername(2)."""
    accepted = peer_name = None
    if call.transport is not None:
        accepted = call.transport.get_extra_info("peername")
        with contextlib.suppress(OSError):  # ENOTCONN: the client has disconnected
            peer_name = call.transport.get_extra_info("socket").getpeername()
    return json_response({"accept": _address_row(accepted), "getpeername": _address_row(peer_name)})


def _address_row(name: Any) -> dict[str, Any] | None:
    return None if name is None else {"address": name[0], "port": name[1]}


def json_response(value: Any) -> RawResponse:
    return RawResponse((json.dumps(value, indent=1) + "\n").encode())

"""`GET /v1/status`, `/v1/live`, `/v1/ready`, `/v1/caller` and `/v1/openapi.json`: the daemon and the API.

`call.host` is the daemon. In the declarations:

- `role` is the lowest role that may call. NOBODY needs no token.
- `scope` applies to a token that is limited to some services. With SERVICES it sees only those, with NODE it
  is refused, and with NEUTRAL its limit does not matter.
- Responses to GET are cached. With `fresh`, an operator always gets a new one. An `instant` handler is so
  cheap that it bypasses the cache.
"""

from __future__ import annotations

from typing import Final

from keepalive_py import shapes
from keepalive_py.control.http.caller import Role, Scope
from keepalive_py.control.http.errors import ApiError
from keepalive_py.control.http.fields import Field
from keepalive_py.control.http.resource import Call, Resource, Response
from keepalive_py.control.openapi import document


async def status(call: Call) -> Response:
    return call.host.status()


async def vrrp(call: Call) -> Response:
    return call.host.vrrp()


async def handshakes(call: Call) -> Response:
    return call.host.handshakes()


async def copy_config(call: Call) -> Response:
    return await call.host.copy_config(call.body["token"])


async def live(_call: Call) -> Response:
    """Respond, which proves that the event loop runs."""
    return {"live": True}


async def ready(call: Call) -> Response:
    reasons = call.host.unready_reasons()
    if reasons:
        raise ApiError(503, "not-ready", "; ".join(reasons))
    return {"ready": True}


async def caller(call: Call) -> Response:
    identity = {"name": call.caller.name, "role": call.caller.role.word}
    services = call.caller.services
    return {**identity} if services is None else {**identity, "services": sorted(services)}


async def openapi(_call: Call) -> Response:
    from keepalive_py.control.resources import RESOURCES  # imported here, because it imports this module

    return document(RESOURCES)


STATUS: Final = (
    Resource(
        method="GET",
        path="/v1/status",
        summary="Return a summary of the daemon.",
        answer="Version, process, configuration, how many services and servers are up, and the problems.",
        role=Role.READER,
        scope=Scope.SERVICES,
        shape=shapes.Status | shapes.TeamStatus,
        handler=status,
        fresh=True,
    ),
    Resource(
        method="GET",
        path="/v1/vrrp",
        summary="Return the VRRP instances of this node.",
        answer="State, reason, master, next timer, faults and counters of each instance; the sync groups.",
        role=Role.READER,
        scope=Scope.NODE,
        fresh=True,  # a program may ask right after the event of a change
        handler=vrrp,
    ),
    Resource(
        method="GET",
        path="/v1/handshakes",
        summary="Return what the daemon remembers of TCP clients, for the doctor.",
        answer="Recent connections that were `completed`, and half-open ones, `stuck` or `overtaken`.",
        role=Role.OPERATOR,
        scope=Scope.NODE,
        handler=handshakes,
        fresh=True,
    ),
    Resource(
        method="POST",
        path="/v1/config/copy",
        summary="Write the running configuration into a private file on the node, for the doctor.",
        answer="Its `digest`, and the `directory` in which its relative paths start.",
        role=Role.OPERATOR,
        scope=Scope.NODE,
        body=(
            Field(
                name="token",
                doc="Token that identifies the private file which `keepalive-ctl doctor` has created on the "
                "node to receive the configuration.",
                required=True,
                example="0" * 32,
            ),
        ),
        handler=copy_config,
    ),
    Resource(
        method="GET",
        path="/v1/live",
        summary="Check that the process responds.",
        answer="`live` is true.",
        role=Role.NOBODY,
        scope=Scope.NEUTRAL,
        handler=live,
        instant=True,
    ),
    Resource(
        method="GET",
        path="/v1/ready",
        summary="Check that the IPVS table is in sync and health checks run.",
        answer="`ready` is true. Otherwise status 503 with the reasons.",
        role=Role.NOBODY,
        scope=Scope.NEUTRAL,
        handler=ready,
        instant=True,
        errors=(503,),
    ),
    Resource(
        method="GET",
        path="/v1/caller",
        summary="Return the name and the role of the caller.",
        answer="Name and role: read-only or operator. A limited token also gets the names of its `services`.",
        role=Role.READER,
        scope=Scope.NEUTRAL,
        handler=caller,
        instant=True,
    ),
    Resource(
        method="GET",
        path="/v1/openapi.json",
        summary="Return this document.",
        answer="OpenAPI 3.1.",
        role=Role.READER,
        scope=Scope.NEUTRAL,
        handler=openapi,
    ),
)

"""`POST /v1/checks/run`: run the health checks of some servers at once."""

from __future__ import annotations

from keepalive_py.control.http.caller import Role, Scope
from keepalive_py.control.http.errors import bad_request, not_found
from keepalive_py.control.http.resource import Call, Resource, Response
from keepalive_py.control.resources.lists import SERVER, SERVICE
from keepalive_py.system import clocks


async def run(call: Call) -> Response:
    service = call.body["service"]
    server = call.body["server"]
    if not service and not server:
        raise bad_request(
            "missing-field",
            "`service` or `server` is required",
            "running all checks at once is not supported",
        )
    at = clocks.now()
    started = call.host.run_checks(service, server)
    if not started:
        raise not_found("running check of", " of ".join(name for name in (server, service) if name))
    return {"started": started, "at": at}


RUN_CHECKS = Resource(
    method="POST",
    path="/v1/checks/run",
    summary="Run health checks now, outside of their interval.",
    answer="How many were started, and at what time. Their results count like all others.",
    role=Role.OPERATOR,
    scope=Scope.SERVICES,
    body=(SERVICE, SERVER),
    handler=run,
    errors=(404,),
)

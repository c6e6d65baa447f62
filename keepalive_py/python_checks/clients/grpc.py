"""GRPC_CHECK, with grpclib. A password alone is sent as a bearer token, with a username as Basic."""

from __future__ import annotations

import base64
import ssl
from collections.abc import Mapping

from grpclib.client import Channel
from grpclib.exceptions import GRPCError
from grpclib.health.v1.health_grpc import HealthStub
from grpclib.health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse

from keepalive_py.config.secret import hide
from keepalive_py.python_checks import Result, Target
from keepalive_py.text import encode_text


async def check(
    target: Target, context: ssl.SSLContext | None = None, server_name: str | None = None
) -> Result:
    if context is not None:
        context.set_alpn_protocols(["h2"])
    request = HealthCheckRequest(service=target.options.get("service", ""))
    scheme, credentials = _login(target.options)
    metadata = {"authorization": f"{scheme} {credentials}"} if credentials else {}
    # grpclib takes one name for both the connection and TLS. The worker's loop connects to the address of the
    # server whatever that name is.
    async with Channel(server_name or target.address, target.port, ssl=context) as channel:
        try:
            reply = await HealthStub(channel).Check(request, metadata=metadata)
        except GRPCError as error:
            text = f"{error.status.name}: {error.message}" if error.message else error.status.name
            return Result(False, hide(text, [credentials]))
    if reply.status == HealthCheckResponse.SERVING:
        return Result(True)
    return Result(False, f"the status is {HealthCheckResponse.ServingStatus.Name(reply.status)}")


def _login(options: Mapping[str, str]) -> tuple[str, str]:
    if "username" not in options:
        return "Bearer", options.get("password", "")
    pair = f"{options['username']}:{options.get('password', '')}"
    return "Basic", base64.b64encode(encode_text(pair)).decode()

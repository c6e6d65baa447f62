"""GRPC_CHECK: grpc.health.v1.Health/Check answers SERVING."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Final

from keepalive_py.checkers.called.common import LoginCheck, create_checker
from keepalive_py.config.schema.declarations import keyword
from keepalive_py.config.schema.value_types import Text


@dataclass(frozen=True, slots=True, kw_only=True)
class GrpcCheck(LoginCheck):
    KIND: ClassVar[str] = "GRPC_CHECK"
    SUMMARY: ClassVar[str] = "Ask the health service of a gRPC server."
    EXAMPLE: ClassVar[str] = "connect_port 50051; service shop"
    EXTRA: ClassVar[str] = "grpc"

    service: str = keyword(
        "service",
        Text(),
        default="",
        default_text="the whole server",
        doc="Name of the service to ask about.",
    )


CHECKER: Final = create_checker(GrpcCheck)

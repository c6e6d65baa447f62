"""TCP_CHECK: the server accepts a connection. keepalived.conf(5).

With `half_open` the check ends when the server agrees to a connection: it sends a SYN and answers the SYN-ACK
with a reset. The program on the server does not notice.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Final

from keepalive_py.checkers.operations import ANYWHERE, Checker, Connect, Probe, SendSyn, connection, source_of
from keepalive_py.checkers.proxy import proxy_keyword, send_proxy_header
from keepalive_py.config.blocks.check import NetworkCheckConfig
from keepalive_py.config.schema.declarations import Draft, keyword
from keepalive_py.config.schema.value_types import Flag
from keepalive_py.health.messages.check_messages import ConnectionMessages
from keepalive_py.health.verdict import PASSED


@dataclass(frozen=True, slots=True, kw_only=True)
class TcpCheck(NetworkCheckConfig):
    """The TCP_CHECK block."""

    KIND: ClassVar[str] = "TCP_CHECK"
    SUMMARY: ClassVar[str] = "Open a TCP connection."
    EXAMPLE: ClassVar[str] = "connect_timeout 3"
    MESSAGES: ClassVar = ConnectionMessages("TCP", "TCP_CHECK", "TCP CHECK")

    half_open: bool = keyword(
        "half_open", Flag(), default=False, since="ours",
        doc="Do not complete the connection, which saves CPU time. Needs CAP_NET_RAW.",
    )  # fmt: skip
    proxy_protocol: int | None = proxy_keyword()

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        if draft.values.get("half_open") and draft.values.get("proxy_protocol"):
            summary = "half_open makes no connection for proxy_protocol"
            draft.report("conflict", summary, "half_open is ignored", field="half_open")
            draft.values["half_open"] = False

    def sharing_key(self) -> tuple[object, ...]:
        return (*NetworkCheckConfig.identity(self), self.half_open, self.proxy_protocol)


def operation(config: TcpCheck) -> Connect | SendSyn:
    """Build the operation once. The engine keeps it as the check's `memory` and passes it to `tcp_check`."""
    if config.half_open:
        return SendSyn(config.target, config.connect_timeout, source_of(config))
    return connection(config)


def tcp_check(config: TcpCheck, connect: Connect | SendSyn) -> Probe:
    yield connect
    if config.proxy_protocol:
        yield from send_proxy_header(config.proxy_protocol, config.target)
    return PASSED


def only_connects(config: TcpCheck) -> Connect | None:
    """Return the operation if the check qualifies for the engine's fast path, `probing.connect_run`."""
    is_plain = not config.half_open and not config.proxy_protocol and source_of(config) is ANYWHERE
    return connection(config) if is_plain else None


CHECKER: Final = Checker(
    "TCP_CHECK", TcpCheck, tcp_check, TcpCheck.sharing_key, memory=operation, only_connects=only_connects
)

"""SMTP_CHECK: the server greets and replies to HELO and QUIT as in RFC 5321. keepalived.conf(5).

Replies may have several lines; keepalived reads only one and fails such servers. Each deprecated
`host { }` block becomes a check of its own.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Generator
from dataclasses import dataclass
from typing import Any, ClassVar, Final

from keepalive_py.checkers.operations import Checker, Operation, Probe, ProbeFailed, Receive, Send, connection
from keepalive_py.config.blocks.check import TIMEOUT, CheckConfig, NetworkCheckConfig
from keepalive_py.config.schema.declarations import OnMissingValue, keyword
from keepalive_py.config.schema.value_types import (
    UINT32,
    Block,
    HostInterface,
    Integer,
    IpAddress,
    Word,
)
from keepalive_py.errors import WireError
from keepalive_py.health.checker_state import RETRYING_WHILE_DOWN, CheckBehaviour
from keepalive_py.health.events import AttemptFailed, CheckFailed, CheckPassed, CheckReported
from keepalive_py.health.messages.check_messages import CheckMessages, Line, server_name
from keepalive_py.health.verdict import PASSED, Failed, Passed, Reason
from keepalive_py.net import Address, Endpoint
from keepalive_py.wire.smtp import Reply, ReplyReader, command

CHUNK_SIZE: Final = 512
ANY: Final = 0  # as the expected reply code: every reply passes
HOST_FIELDS: Final = ("bindto", "bind_port", "bind_if", "connect_timeout", "fwmark")


@dataclass(frozen=True, slots=True, kw_only=True)
class SmtpHost:
    """One `host` block. Settings that are None are those of the SMTP_CHECK."""

    connect_ip: Address | None = keyword("connect_ip", IpAddress(), default=None, doc="Address to check.")
    connect_port: int | None = keyword(
        "connect_port", Integer(1, 65535, lenient=True), default=None, doc="Port to check."
    )
    bindto: Address | None = keyword("bindto", IpAddress(), default=None, doc="Source address.")
    bind_port: int | None = keyword(
        "bind_port", Integer(1, 65535, lenient=True), default=None, doc="Source port."
    )
    bind_if: str | None = keyword("bind_if", HostInterface(), default=None, doc="Interface to check through.")
    connect_timeout: float | None = keyword(
        "connect_timeout", TIMEOUT, default=None, unit="s", doc="Time for connecting and each answer."
    )
    fwmark: int | None = keyword(
        "fwmark", Integer(0, UINT32, lenient=True), default=None, doc="Firewall mark."
    )

    def applied_to(self, check: SmtpCheck) -> SmtpCheck:
        written = {name: getattr(self, name) for name in HOST_FIELDS if getattr(self, name) is not None}
        target = Endpoint(self.connect_ip or check.target.address, self.connect_port or check.target.port)
        return dataclasses.replace(check, hosts=(), target=target, **written)


class SmtpMessages(CheckMessages):
    """The texts of this check for the log and for mails."""

    def passed(self, event: CheckPassed) -> Line:
        return f"Remote SMTP server {server_name(event)} succeed on service."

    def failed(self, event: CheckFailed) -> Line:
        return f"SMTP_CHECK {event.verdict.detail}"

    def attempt(self, event: AttemptFailed) -> Line:
        """Return no line for the last attempt, which `failed` reports."""
        return None if event.last else f"SMTP_CHECK {event.verdict.detail}"

    def mail(self, event: CheckReported) -> Line:
        if isinstance(event.verdict, Passed):
            return "=> CHECK succeed on service <="
        return f"=> CHECK failed on service : {event.verdict.detail} <="


@dataclass(frozen=True, slots=True, kw_only=True)
class SmtpCheck(NetworkCheckConfig):
    KIND: ClassVar[str] = "SMTP_CHECK"
    SUMMARY: ClassVar[str] = "Greet a mail server."
    EXAMPLE: ClassVar[str] = "connect_port 25; helo_name lb1.example.org"
    MESSAGES: ClassVar = SmtpMessages()
    # This check makes its retries even while it is down, and also at its first failure after a start.
    BEHAVIOUR: ClassVar = CheckBehaviour(rules=RETRYING_WHILE_DOWN, retries_used_at_start=False)

    helo_name: str = keyword(
        "helo_name",
        Word(),
        default="smtpchecker.keepalived.org",
        on_missing=OnMissingValue.ERROR,
        doc="Name to send with HELO.",
    )
    hosts: tuple[SmtpHost, ...] = keyword(
        "host",
        Block(SmtpHost),
        repeated=True,
        default=(),
        deprecated="one SMTP_CHECK for each host",
        quietly=True,
        doc="Another address to check; all of them have to pass.",
    )

    def identity(self) -> tuple[object, ...]:
        """Return what must be equal for a check to keep its state at a reload, or to share a probe."""
        return (*NetworkCheckConfig.identity(self), self.helo_name)

    def expand(self) -> tuple[CheckConfig, ...]:
        """Return a check for each `host`, or this one if there is none."""
        return tuple(host.applied_to(self) for host in self.hosts) or (self,)


def smtp_check(config: SmtpCheck) -> Probe:
    server = f"[{config.target.address}]:{config.target.port}"
    reader = ReplyReader()
    try:
        yield connection(config)
    except ProbeFailed as failed:
        return Failed(failed.reason, _not_connected(failed.reason, config.target))
    for request, expected, error in _dialogue(config.helo_name):
        try:
            if request:
                yield Send(request, config.connect_timeout)
        except ProbeFailed as failed:
            return _failure("Write", "to", server, failed.reason)
        try:
            reply = yield from _reply(reader, config.connect_timeout)
        except ProbeFailed as failed:
            return _failure("Read", "from", server, failed.reason)
        if expected != ANY and (reply is None or reply.code != expected):
            return Failed(Reason.BAD_ANSWER, f"{error} from server {server}")
    return PASSED


def _dialogue(helo_name: str) -> tuple[tuple[bytes, int, str], ...]:
    """Return the requests, each with the expected reply code and the error text for any other."""
    return (
        (b"", 220, "Bad greeting banner"),
        (command("HELO", helo_name), 250, "Bad HELO response"),
        (command("QUIT"), ANY, ""),
    )


def _reply(reader: ReplyReader, timeout: float) -> Generator[Operation, Any, Reply | None]:
    """Return the next reply, or None if it is not valid SMTP. `timeout` applies to each read."""
    try:
        while (reply := reader.reply()) is None:
            data = yield Receive(CHUNK_SIZE, timeout)
            if not data:
                raise ProbeFailed(Reason.CLOSED, "the server closed the connection")
            reader.feed(data)
    except WireError:
        return None
    return reply


def _failure(operation: str, direction: str, server: str, reason: Reason) -> Failed:
    what = "timeout" if reason is Reason.TIMEOUT else "failure"
    return Failed(reason, f"{operation} {what} {direction} server {server}")


def _not_connected(reason: Reason, target: Endpoint) -> str:
    """Return the text that keepalived logs for this error."""
    if reason is Reason.UNREACHABLE:
        return f"Network unreachable for server {target.address}"
    what = "Connection timeout" if reason is Reason.TIMEOUT else "Could not connect"
    return f"{what} to server [{target.address}]:{target.port}"


def at_most(config: SmtpCheck) -> float:
    """Allow the timeout for the connection and for each of three replies."""
    return 4 * config.connect_timeout


CHECKER: Final = Checker("SMTP_CHECK", SmtpCheck, smtp_check, sharing_key=SmtpCheck.identity, at_most=at_most)

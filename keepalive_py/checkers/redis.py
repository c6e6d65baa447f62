"""REDIS_CHECK: the server replies PONG to PING. Also for Valkey and other servers with this protocol.

With `password` the check authenticates first. Any error reply is a failure, and the log has its text:
`LOADING Redis is loading the dataset in memory`, `NOAUTH Authentication required.`

Source: the Redis serialization protocol (RESP), and the commands AUTH and PING, in the manual of Redis.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass
from typing import Any, ClassVar, Final

from keepalive_py.checkers.operations import REMAINING, Checker, Operation, Probe, Receive, Send, connection
from keepalive_py.config.blocks.check import NetworkCheckConfig
from keepalive_py.config.schema.declarations import Draft, keyword
from keepalive_py.config.schema.value_types import Word
from keepalive_py.config.secret import Secret
from keepalive_py.health.verdict import PASSED, Failed, Reason, Verdict
from keepalive_py.text import decode_text, encode_text

MAX_REPLY_BYTES: Final = 512


@dataclass(frozen=True, slots=True, kw_only=True)
class RedisCheck(NetworkCheckConfig):
    KIND: ClassVar[str] = "REDIS_CHECK"
    SUMMARY: ClassVar[str] = "Send PING to a Redis server."
    EXAMPLE: ClassVar[str] = "connect_port 6379"
    SINCE: ClassVar[str] = "ours"

    username: str = keyword(
        "username", Word(), default="", since="ours", doc="User for AUTH, if not the default user."
    )
    password: Secret | None = keyword(
        "password", Word(), default=None, since="ours", secret=True,
        doc="Password for AUTH; without it the check does not authenticate.",
    )  # fmt: skip

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        # The parser calls this at the end of the block. With `may_recur`, a reload may repeat a mistake that
        # the running configuration has already.
        if draft.values["username"] and draft.values["password"] is None:
            draft.warn(
                "no-password", "username without password: REDIS_CHECK does not authenticate", may_recur=True
            )

    def sharing_key(self) -> tuple[object, ...]:
        """Return all parameters of the probe. Checks with an equal key share one probe."""
        return (*NetworkCheckConfig.identity(self), self.username, self.password)


def redis_check(config: RedisCheck) -> Probe:
    """Yield each I/O operation to the engine, which sends its result back, and return the verdict."""
    yield connection(config)
    if config.password is not None:
        user = [encode_text(config.username)] if config.username else []
        yield Send(command(b"AUTH", *user, config.password.encode()), config.connect_timeout)
        reply = yield from read_reply(config.connect_timeout)
        if reply != b"+OK":
            return refused("AUTH", reply)
    yield Send(command(b"PING"), config.connect_timeout)
    reply = yield from read_reply(config.connect_timeout)
    return PASSED if reply == b"+PONG" else refused("PING", reply)


def command(*words: bytes) -> bytes:
    """Encode a command as an array of bulk strings."""
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


def read_reply(timeout: float) -> Generator[Operation, Any, bytes]:
    """Receive one line; an incomplete one if the server closes the connection or sends too much."""
    reply = b""
    while b"\r\n" not in reply and len(reply) < MAX_REPLY_BYTES:
        data = yield Receive(MAX_REPLY_BYTES, timeout)
        if not data:
            break
        reply += data
        timeout = REMAINING  # the next `Receive` keeps the deadline of the first
    return reply.partition(b"\r\n")[0]


def refused(name: str, reply: bytes) -> Verdict:
    if not reply:
        return Failed(Reason.CLOSED, f"no reply to {name}")
    return Failed(Reason.BAD_ANSWER, f"{name}: {decode_text(reply.removeprefix(b'-'))}")


CHECKER: Final = Checker("REDIS_CHECK", RedisCheck, redis_check, sharing_key=RedisCheck.sharing_key)

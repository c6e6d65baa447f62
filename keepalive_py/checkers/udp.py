"""UDP_CHECK: a datagram causes no ICMP error, or gets the expected reply. keepalived.conf(5).

- Without `require_reply`, any reply passes. So does silence for `connect_timeout`, provided that the datagram
  has left this host and that the server could have sent an ICMP error.
- With `require_reply` and no pattern, any reply passes, and silence fails.
- With a pattern, the length and the first bytes of the reply must match too. An empty datagram never matches
  a pattern, although it does in keepalived.

If the server's ICMP rate limit may have hidden an error (`InconclusiveTimeout`), the datagram is sent again.
After MAX_DATAGRAMS such timeouts the verdict is Unknown.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Final

from keepalive_py.checkers.operations import (
    Checker,
    InconclusiveTimeout,
    OpenDatagram,
    Probe,
    ProbeFailed,
    Receive,
    Send,
    source_of,
)
from keepalive_py.config.blocks.check import NetworkCheckConfig
from keepalive_py.config.schema.declarations import Draft, OnMissingValue, keyword
from keepalive_py.config.schema.value_types import HexBytes, HexPattern, Integer
from keepalive_py.health.messages.check_messages import ConnectionMessages
from keepalive_py.health.verdict import PASSED, Failed, Reason, Unknown, Verdict
from keepalive_py.wire.padding import payload

Pattern = tuple[bytes, bytes]  # bytes, and a mask of the bits to compare
MAX_PAYLOAD_BYTES: Final = 65535
MAX_DATAGRAMS: Final = 3  # sent in one run
IN_DOUBT: Final = Unknown(
    Reason.LOCAL_ERROR, "no reply, and other checks use up the ICMP errors of this host: set require_reply"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class UdpCheck(NetworkCheckConfig):
    KIND: ClassVar[str] = "UDP_CHECK"
    SUMMARY: ClassVar[str] = "Send a UDP datagram."
    EXAMPLE: ClassVar[str] = "connect_port 7; payload 70696e67; require_reply"
    OVER_UDP: ClassVar[bool] = True
    MESSAGES: ClassVar = ConnectionMessages("UDP", "UDP_CHECK", "UDP CHECK")

    payload: bytes = keyword(
        "payload",
        HexBytes(),
        default=payload(size=32),  # the text that keepalived sends
        on_missing=OnMissingValue.ERROR,
        doc="Bytes to send, in hex.",
    )
    require_reply: Pattern | None = keyword(
        "require_reply",
        HexPattern(),
        default=None,
        doc="Require a reply that begins with these bytes; X is any digit.",
    )
    min_reply_length: int = keyword(
        "min_reply_length", Integer(0, MAX_PAYLOAD_BYTES), default=0, doc="Minimum length of the reply."
    )
    max_reply_length: int = keyword(
        "max_reply_length", Integer(0, MAX_PAYLOAD_BYTES), default=255, doc="Maximum length of the reply."
    )

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        least = draft.values["min_reply_length"]
        most = draft.values["max_reply_length"]
        if least > most:
            summary = f"min_reply_length {least} is above max_reply_length {most}: no reply can match"
            draft.report("bad-range", summary, field="min_reply_length")

    def sharing_key(self) -> tuple[object, ...]:
        """Return all parameters of the probe, because checks with equal keys share one probe.

        `identity`, by which a reload recognizes a check, has neither payload nor reply, as in keepalived.
        """
        reply = (self.require_reply, self.min_reply_length, self.max_reply_length)
        return (*NetworkCheckConfig.identity(self), self.payload, *reply)


def udp_check(config: UdpCheck) -> Probe:
    yield OpenDatagram(config.target, source_of(config))
    accepts_silence = config.require_reply is None
    for _ in range(MAX_DATAGRAMS):
        # If silence passes, the engine must make sure that it is meaningful. The last argument asks for that:
        # after an inconclusive timeout, Send waits until the server can send an ICMP error again, and if the
        # datagram has not left this host, Receive waits for the result of ARP or neighbour discovery.
        yield Send(config.payload, config.connect_timeout, accepts_silence)
        try:
            # One extra byte reveals a reply that is too long.
            reply = yield Receive(config.max_reply_length + 1, config.connect_timeout, accepts_silence)
        except InconclusiveTimeout:
            continue
        except ProbeFailed as failed:
            if failed.reason is Reason.TIMEOUT and accepts_silence:
                return PASSED
            raise
        return _evaluate(reply, config)
    return IN_DOUBT


def _evaluate(reply: bytes, config: UdpCheck) -> Verdict:
    # `require_reply` without a pattern has empty bytes, and accepts any reply.
    if not config.require_reply or not config.require_reply[0]:
        return PASSED
    if not max(config.min_reply_length, 1) <= len(reply) <= config.max_reply_length:
        return Failed(Reason.BAD_ANSWER, "reply length mismatch")
    if not _matches(reply, config.require_reply):
        return Failed(Reason.BAD_ANSWER, "reply data mismatch")
    return PASSED


def _matches(reply: bytes, pattern: Pattern) -> bool:
    """Return whether the reply matches the pattern. Only the length of the shorter of the two is compared."""
    return all(got & mask == want for got, want, mask in zip(reply, *pattern, strict=False))


CHECKER: Final = Checker("UDP_CHECK", UdpCheck, udp_check, sharing_key=UdpCheck.sharing_key)

"""AGENT_CHECK: an agent on the server reports its weight or state.

The check connects to `connect_port`, sends `agent_send` if set, and reads one line of words, separated
by blanks, tabs or commas:

| word | effect |
|---|---|
| `75%` | percentage of the configured weight; above 100% is possible |
| `up`, `ready` | the configured weight, unless there is a percentage |
| `drain` | weight 0: existing connections continue, no new ones |
| `down`, `fail`, `failed`, `stopped`, `maint` | down; the text after a `#` is the reason |
| `maxconn:N` | ignored: the thresholds of a server are configured |

If the agent is unreachable or its reply is invalid, the server keeps its state, because other checks
test the service itself. With `agent_required` this is a failure.

Source: HAProxy's configuration manual, `agent-check`.
"""

from __future__ import annotations

import re
from collections.abc import Generator
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Final

from keepalive_py.checkers.operations import (
    REMAINING,
    Checker,
    Operation,
    Probe,
    ProbeFailed,
    Receive,
    Send,
    connection,
)
from keepalive_py.config.blocks.check import CheckConfig, NetworkCheckConfig
from keepalive_py.config.schema.declarations import Draft, keyword
from keepalive_py.config.schema.value_types import Flag, Text
from keepalive_py.health.service_state import MAX_WEIGHT
from keepalive_py.health.verdict import Failed, Passed, Reason, Unknown, Verdict
from keepalive_py.net import Endpoint
from keepalive_py.text import encode_text

MAX_LINE_LENGTH: Final = 1024  # bytes
CHUNK_SIZE: Final = 512
DOWN_WORDS: Final = frozenset({"down", "fail", "failed", "stopped", "maint"})
UP_WORDS: Final = frozenset({"up", "ready"})
PERCENTAGE: Final = re.compile(r"([0-9]{1,7})%")
LINE_END: Final = re.compile(rb"[\r\n]")
IGNORED_PREFIX: Final = "maxconn:"


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentCheck(NetworkCheckConfig):
    KIND: ClassVar[str] = "AGENT_CHECK"
    SUMMARY: ClassVar[str] = "Ask an agent on the server for its state and weight."
    EXAMPLE: ClassVar[str] = "connect_port 9999"
    GUIDE: ClassVar[str] = "[Let a server choose its weight](pools.md#let-a-server-choose-its-weight)"
    SINCE: ClassVar[str] = "ours"
    DEFAULTS: ClassVar = {"retry": 0}

    send: str = keyword(
        "agent_send",
        Text(),
        default="",
        since="ours",
        doc="Text to send to the agent after connecting; `\\n` is a line feed.",
    )
    required: bool = keyword(
        "agent_required",
        Flag(),
        default=False,
        since="ours",
        doc="Count a missing or invalid reply of the agent as a failure.",
    )
    server_weight: int = 1  # the real server's configured weight, to which percentages refer

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        assert draft.parent is not None
        draft.values["server_weight"] = draft.parent.values.get("weight", 1)
        if "connect_port" not in draft.values:
            draft.warn(
                "agent-without-port",
                "AGENT_CHECK connects to the port of the service itself",
                "set connect_port to the port of the agent",
                loses=False,
            )

    def for_member(self, endpoint: Endpoint, weight: int) -> AgentCheck:
        """Return this check of a `dns_pool` for one of its members, which may have its own weight."""
        return replace(self, server_weight=weight)

    def carry_weight(self, former: CheckConfig, requested: int) -> int:
        """Convert the weight that the agent has `requested`, after the configured weight has changed.

        The percentage is kept until the agent answers again: 5 of a former weight of 10 becomes 20 of 40.
        """
        assert isinstance(former, AgentCheck)
        if former.server_weight in (0, self.server_weight) or not requested:
            return requested
        return _scale(self.server_weight, max(1, round(100 * requested / former.server_weight)))

    def identity(self) -> tuple[object, ...]:
        """Return what must stay equal at a reload for the check to keep its state."""
        return (*NetworkCheckConfig.identity(self), self.send, self.required)

    def arguments(self) -> tuple[str, ...]:
        return tuple(filter(None, self.send.split("\\n")))

    def sharing_key(self) -> tuple[object, ...]:
        """Return what must be equal for servers to share one probe. Its verdict depends on the weight."""
        return (self.identity(), self.server_weight)


def agent_check(config: AgentCheck) -> Probe:
    try:
        line = yield from _read_line(config)
    except ProbeFailed as failed:
        return _no_reply(config, failed.reason, failed.detail)
    verdict = evaluate(line, config.server_weight)
    if verdict is None:
        return _no_reply(config, Reason.BAD_ANSWER, f"invalid reply {line[:60]!r}")
    return verdict


def _read_line(config: AgentCheck) -> Generator[Operation, Any, str]:
    """Return the agent's line. The agent may end it by closing the connection instead of by a line feed."""
    yield connection(config)
    if config.send:
        yield Send(encode_text(config.send.replace("\\n", "\n")), config.connect_timeout)
    reply = b""
    timeout = config.connect_timeout
    while len(reply) < MAX_LINE_LENGTH and not LINE_END.search(reply):
        data = yield Receive(CHUNK_SIZE, timeout)
        if not data:
            break
        reply += data
        timeout = REMAINING
    line = LINE_END.split(reply, maxsplit=1)[0]
    if len(line) >= MAX_LINE_LENGTH:
        raise ProbeFailed(Reason.BAD_ANSWER, f"the reply is longer than {MAX_LINE_LENGTH - 1} bytes")
    return line.decode("ascii", "replace")


def evaluate(line: str, weight: int) -> Verdict | None:
    """Return the verdict for a server with this configured weight; None: the line is invalid."""
    words, _, reason = line.partition("#")
    valid = False
    share: int | None = None
    for word in re.split(r"[ \t,]+", words.strip().lower()):
        percent = PERCENTAGE.fullmatch(word)
        if word in DOWN_WORDS:
            return Failed(Reason.AGENT, reason.strip() or word)
        if word == "drain":
            share = 0
            valid = True
        elif percent and share != 0:  # a later percentage does not undo `drain` or 0%
            share = int(percent[1])
        valid = valid or word in UP_WORDS or bool(percent) or word.startswith(IGNORED_PREFIX)
    if not valid:
        return None
    if share is None or share == 100:
        return Passed(line.strip())  # the server gets its configured weight
    return Passed(line.strip(), weight=_scale(weight, share), percent=share)


def _scale(weight: int, share: int) -> int:
    """Return `share` percent of `weight`: at least 1, unless one of them is 0."""
    scaled = (weight * share + 50) // 100
    if weight and share:
        scaled = max(scaled, 1)
    return min(scaled, MAX_WEIGHT)


def _no_reply(config: AgentCheck, reason: Reason, detail: str) -> Verdict:
    detail = f"agent {config.target}: {detail}"
    return Failed(reason, detail) if config.required else Unknown(reason, detail)


CHECKER: Final = Checker("AGENT_CHECK", AgentCheck, agent_check, sharing_key=AgentCheck.sharing_key)

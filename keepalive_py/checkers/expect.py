"""EXPECT_CHECK: a dialogue over TCP, in the order of its lines `send`, `expect` and `starttls`.

An expectation searches all that has arrived since the last `send`. It fails when the server closes the
connection, after `connect_timeout`, or after MAX_REPLY_BYTES.

`expect_check` does no I/O itself. It yields operations such as `Send` to the probing engine, which sends back
each result or throws ProbeFailed.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar, Final

from keepalive_py.checkers.operations import (
    REMAINING,
    Calculate,
    Checker,
    Operation,
    Probe,
    ProbeFailed,
    Receive,
    Send,
    connection,
)
from keepalive_py.checkers.proxy import proxy_keyword, send_proxy_header
from keepalive_py.checkers.tls_keywords import TlsCheckConfig
from keepalive_py.checkers.web.body import INLINE_SEARCH_TIMEOUT, SEARCH_TIMEOUT
from keepalive_py.checkers.web.regex import TooSlow, UnusablePattern, compile_pattern
from keepalive_py.config.blocks.check import NetworkCheckConfig
from keepalive_py.config.schema.declarations import BadValue, Draft, OnMissingValue, extra_keyword
from keepalive_py.config.schema.value_types import EscapedText, Flag, RegexLine
from keepalive_py.config.secret import hide_in_reply, secrets_of
from keepalive_py.health.verdict import PASSED, Reason
from keepalive_py.text import decode_text, encode_text

MAX_REPLY_BYTES: Final = 32768
MAX_SHOWN: Final = 200  # characters of a wrong reply
# Words of a `send` line with at least this many characters are hidden if a reply repeats them. Shorter words
# are protocol tags and commands.
MIN_HIDDEN_WORD: Final = 4
REGEX_OPTIONS: Final = frozenset({"multiline"})


@dataclass(frozen=True, slots=True)
class Step:
    """A line of the dialogue."""

    keyword: str
    value: Any

    def __str__(self) -> str:
        return self.keyword if self.keyword == "starttls" else f"{self.keyword} {self.value!r}"


def _step(name: str, value: Any, draft: Draft) -> Step:
    if name == "expect_regex":
        try:
            compile_pattern(value, REGEX_OPTIONS)
        except UnusablePattern as error:
            raise BadValue(f"the pattern cannot be used: {error}", code="regex-unusable") from None
    return Step(name, value)


@dataclass(frozen=True, slots=True, kw_only=True)
class ExpectCheck(TlsCheckConfig):
    KIND: ClassVar[str] = "EXPECT_CHECK"
    SUMMARY: ClassVar[str] = "Send texts over TCP or TLS, and expect replies."
    EXAMPLE: ClassVar[str] = 'connect_port 143; expect "* OK"'
    GUIDE: ClassVar[str] = "[Send and expect](checks.md#send-and-expect)"
    SPEAKS: ClassVar[str] = "tcp"
    # These four keywords all append to `steps`, which preserves their order. `on_finish` copies the result
    # to `dialogue`.
    EXTRA_KEYWORDS: ClassVar = tuple(
        extra_keyword(
            name, kind, into="steps", repeated=True, secret=name == "send",
            check=partial(_step, name), on_missing=OnMissingValue.ERROR, doc=doc,
        )
        for name, kind, doc in (
            ("send", EscapedText(), "Send this text. The daemon treats it as a secret, and never prints it."),
            ("expect", EscapedText(), "Wait until the reply contains this text."),
            ("expect_regex", RegexLine(), "Wait until this pattern matches the reply; `^` begins a line."),
            ("starttls", Flag(),
                "Start TLS at this point of the dialogue, so that the following `send` and `expect` "
                "lines use it."),
        )
    )  # fmt: skip

    proxy_protocol: int | None = proxy_keyword()
    dialogue: tuple[Step, ...] = ()

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        TlsCheckConfig.on_finish(draft)
        steps = draft.values["dialogue"] = draft.values.get("steps", ())
        names = [step.keyword for step in steps]
        if names.count("starttls") + draft.values["tls"] > 1:
            remedy = "write either tls or one starttls; the check is ignored"
            draft.refuse("conflict", "TLS would start twice", remedy)
        elif not any(name.startswith("expect") for name in names):
            draft.warn("no-expect", "EXPECT_CHECK has no expect, so any reply passes", loses=False)

    def extra_values(self) -> Iterator[tuple[str, Any]]:
        """Return the steps for the tools that print a configuration. A repeated keyword needs a tuple."""
        return ((step.keyword, (step.value,)) for step in self.dialogue)

    def identity(self) -> tuple[object, ...]:
        """Return what must stay the same for the check to keep its state at a reload.

        The `send` steps are left out: they may contain passwords, and a digest of the identity is written to
        the state file.
        """
        return (
            *NetworkCheckConfig.identity(self),
            *(step for step in self.dialogue if step.keyword != "send"),
        )

    def sharing_key(self) -> tuple[object, ...]:
        """Return what must be equal for several checks to share one probe."""
        return (self.identity(), self.dialogue, self.requires_tls, self.handshake(), self.proxy_protocol)


def expect_check(config: ExpectCheck) -> Probe:
    yield connection(config)
    if config.proxy_protocol:
        yield from send_proxy_header(config.proxy_protocol, config.target)
    # `tls_verify` also sets `requires_tls`, and unlike `tls` it can be combined with `starttls`.
    if config.requires_tls and all(step.keyword != "starttls" for step in config.dialogue):
        yield config.handshake()
    reply = b""
    for step in config.dialogue:
        if step.keyword.startswith("expect"):
            reply = yield from _wait_for(step, reply, config)
            continue
        reply = b""
        if step.keyword == "send":
            yield Send(step.value.encode(), config.connect_timeout)
        else:
            yield config.handshake()
    return PASSED


def _wait_for(step: Step, reply: bytes, config: ExpectCheck) -> Generator[Operation, Any, bytes]:
    """Receive more of `reply` until it meets the expectation, and return it. Raises ProbeFailed."""
    timeout = config.connect_timeout
    while True:
        if reply:
            is_met = yield from _is_met(step, reply)
            if is_met:
                return reply
        data = b""
        if len(reply) < MAX_REPLY_BYTES:
            try:
                data = yield Receive(MAX_REPLY_BYTES, timeout)
            except ProbeFailed as failure:
                if not reply:  # otherwise the wrong reply is reported below
                    raise ProbeFailed(failure.reason, f"expected {step.value!r}: {failure}") from None
        if not data:
            reason = Reason.BAD_ANSWER if reply else Reason.CLOSED
            raise ProbeFailed(reason, f"expected {step.value!r}, got {_excerpt_for_log(reply, config)}")
        reply += data
        timeout = REMAINING  # further reads get only the rest of the first one's timeout


def _is_met(step: Step, reply: bytes) -> Generator[Operation, Any, bool]:
    """Return whether the reply matches. A slow regex search is repeated in the thread for calculations."""
    if step.keyword == "expect":
        return encode_text(step.value) in reply
    # The match may start anywhere from offset 0 to the end (None). The remaining argument is the timeout.
    search = partial(compile_pattern(step.value, REGEX_OPTIONS).search, reply, 0, None)
    try:
        return bool(search(INLINE_SEARCH_TIMEOUT))
    except TooSlow:
        try:
            return bool((yield Calculate(partial(search, SEARCH_TIMEOUT))))
        except TooSlow:
            raise ProbeFailed(Reason.REGEX_TIMEOUT, f"the search for {step.value!r} took too long") from None


def _excerpt_for_log(reply: bytes, config: ExpectCheck) -> str:
    """Return the beginning of a reply for the log. Secrets that the server has echoed are hidden."""
    text = hide_in_reply(decode_text(reply), secrets_of(config), MIN_HIDDEN_WORD)
    return repr(text[:MAX_SHOWN]) if reply else "nothing"


def at_most(config: ExpectCheck) -> float:
    """Return the maximum duration of a run: the timeout for the connection, for TLS, and for each step."""
    return (len(config.dialogue) + 2) * config.connect_timeout


CHECKER: Final = Checker("EXPECT_CHECK", ExpectCheck, expect_check, ExpectCheck.sharing_key, at_most=at_most)

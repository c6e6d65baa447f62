"""The result of one run of a check, which is called a verdict. Pure.

`Failed`: refused, timed out, wrong reply. `Unknown`: an error of this host (no descriptors, no source
address, a bug in a checker); it is counted and shown, and never takes a server out.

`detail` may contain text from the peer, so the constructor makes it printable.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, field

from keepalive_py.printable import MAX_LENGTH, printable


class Reason(enum.Enum):
    """The reason of a failure or change; the same code in log, API, metrics and scripts."""

    REFUSED = "refused"
    TIMEOUT = "timeout"
    UNREACHABLE = "unreachable"
    RESET = "reset"
    CLOSED = "closed"
    TLS = "tls"
    STATUS = "status"
    DIGEST = "digest"
    REGEX = "regex"
    REGEX_TIMEOUT = "regex-timeout"
    NO_DATA = "no-data"
    BAD_ANSWER = "bad-answer"
    EXIT_STATUS = "exit-status"
    KILLED = "killed"
    FAULT = "fault"  # e.g. a script cannot be executed, or a check's function has raised an exception
    PEER_DOWN = "peer-down"
    AGENT = "agent"
    # transitions without a probe
    START = "start"
    RELOAD = "reload"
    STOP = "stop"
    RECOVERED = "recovered"
    QUORUM = "quorum"
    WEIGHT = "weight"
    SUSPENDED = "suspended"
    OPERATOR = "operator"
    # guards
    TRIAL = "trial"
    RELEASED = "released"
    FLAPPING = "flapping"
    DAMPING_OVER = "damping-over"
    NEEDED = "needed"
    SLOW_START = "slow-start"
    # errors of this host
    NO_DESCRIPTORS = "no-descriptors"
    LOCAL_ADDRESS = "local-address"
    LOCAL_ERROR = "local-error"
    BUG = "bug"


# The failures in which the server's host has not answered at all, as opposed to answering badly.
HOST_IS_GONE = (Reason.TIMEOUT, Reason.UNREACHABLE, Reason.PEER_DOWN)


class _Detailed:
    """Make `detail` printable."""

    __slots__ = ()
    detail: str

    def __post_init__(self) -> None:
        if not self.detail.isprintable() or len(self.detail) > MAX_LENGTH:
            object.__setattr__(self, "detail", printable(self.detail))


@dataclass(frozen=True, slots=True)
class Passed(_Detailed):
    """The check has passed.

    - `weight` is the effective weight that a dynamic check requests. None means the configured weight.
    - `partial`: one of several parts (the urls of HTTP_GET) has passed, and more are to come.
    - For a part, `detail` is the criterion and `part` is the url, as in "MD5 digest" and "/index.html".
    """

    detail: str = ""
    weight: int | None = None
    partial: bool = False
    part: str = ""
    percent: int | None = field(default=None, compare=False)  # of an agent; `weight` is rounded from it


@dataclass(frozen=True, slots=True)
class Failed(_Detailed):
    """The check has failed for this `reason`. `detail` is a text for the operator."""

    reason: Reason
    detail: str = ""
    exit_status: int | None = None  # MISC_CHECK
    signal: int | None = None  # MISC_CHECK


@dataclass(frozen=True, slots=True)
class Unknown(_Detailed):
    """The check could not run, because of an error of this host.

    `ends_alpha`: a server that waits for the first result of this check starts to serve.
    """

    reason: Reason
    detail: str = ""
    ends_alpha: bool = field(default=False, compare=False, repr=False)


Verdict = Passed | Failed | Unknown

PASSED = Passed()

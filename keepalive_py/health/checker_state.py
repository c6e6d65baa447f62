"""The state machine of one check: up or down, and the number of failures in a row. Pure.

A verdict is the result of one run of the check. `RULES` maps state and input to the next state. With
`retry N`, N failures in a row change nothing, and the next failure takes the check down. With `rise N`, the
Nth success in a row brings the check up. A check can have several parts, such as the urls of HTTP_GET, and
succeeds when all parts have passed.

Initial states:

- A check with the keyword `alpha` starts down, and any other starts up.
- At a fresh start of the daemon the retries count as used, so the first failure takes the check down.
- A check that a reload adds has all its retries (keepalived 2.4.3, observed). If such a check starts down and
  has retries, its first failure is not reported (keepalived 2.2.7, observed).
- A check whose result is known beforehand (a file, a BFD session) starts with that result, without an event.

`Unknown` verdicts (errors of this host) change no state. `CheckBehaviour` has the differences between the
kinds of checks; the config classes in `checkers/` name theirs as `BEHAVIOUR`.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

from keepalive_py.config.model import CheckConfig
from keepalive_py.health.history import History
from keepalive_py.health.verdict import HOST_IS_GONE, Failed, Passed, Verdict

if TYPE_CHECKING:
    from keepalive_py.health.service_state import ServerState


class CheckState(enum.Enum):
    """Up or down, and whether the check has ever run."""

    NEW_UP = "up, not yet run"
    NEW_DOWN = "down, not yet run"
    UP = "up"
    DOWN = "down"


class CheckInput(enum.Enum):
    """The input of the state machine: a verdict, combined with the counters for `retry` and `rise`."""

    PASSED = "passed"
    RISING = "passed while down, not often enough yet"
    PARTIAL = "one part passed, more to come"
    FAILED = "failed, retries left"
    DECIDED = "failed, no retries left"


class Change(enum.Enum):
    """What a transition has to report; `report` turns it into events."""

    NONE = "nothing to report"
    PART = "a part passed while down"
    CONFIRMED = "first success of a check that started up"
    RECOVERED = "down, now up"
    ATTEMPT = "failed, will retry"
    WENT_DOWN = "up, now down"
    NEVER_UP = "first failure, and decisive, of a check that started down"


class Count(enum.Enum):
    """How the number of failures in a row changes."""

    ZERO = enum.auto()
    ONE_MORE = enum.auto()


class Wait(enum.Enum):
    """Which delay precedes the next run."""

    LOOP = "delay_loop"
    RETRY = "delay_before_retry"
    PART = "delay_loop, or none with fast_recovery"
    DOWN = "delay_loop; HTTP: the longer of the two"


class Rule(NamedTuple):
    """One row of the state table: the next state, and the effects of the transition."""

    state: CheckState
    change: Change
    failures: Count
    wait: Wait


Rules = Mapping[tuple[CheckState, CheckInput], Rule]

# Short names, so that each rule fits on a line.
_NEW_UP = CheckState.NEW_UP
_NEW_DOWN = CheckState.NEW_DOWN
_UP = CheckState.UP
_DOWN = CheckState.DOWN
_PASSED = CheckInput.PASSED
_PARTIAL = CheckInput.PARTIAL
_FAILED = CheckInput.FAILED
_DECIDED = CheckInput.DECIDED
_RISING = CheckInput.RISING

RULES: Final[Rules] = {
    (_NEW_UP, _PASSED): Rule(_UP, Change.CONFIRMED, Count.ZERO, Wait.LOOP),
    (_NEW_UP, _RISING): Rule(_UP, Change.CONFIRMED, Count.ZERO, Wait.LOOP),
    (_NEW_UP, _PARTIAL): Rule(_NEW_UP, Change.NONE, Count.ZERO, Wait.LOOP),
    (_NEW_UP, _FAILED): Rule(_UP, Change.ATTEMPT, Count.ONE_MORE, Wait.RETRY),
    (_NEW_UP, _DECIDED): Rule(_DOWN, Change.WENT_DOWN, Count.ZERO, Wait.DOWN),
    (_NEW_DOWN, _PASSED): Rule(_UP, Change.RECOVERED, Count.ZERO, Wait.LOOP),
    (_NEW_DOWN, _RISING): Rule(_NEW_DOWN, Change.NONE, Count.ZERO, Wait.LOOP),
    (_NEW_DOWN, _PARTIAL): Rule(_NEW_DOWN, Change.PART, Count.ZERO, Wait.PART),
    (_NEW_DOWN, _FAILED): Rule(_DOWN, Change.NONE, Count.ZERO, Wait.DOWN),
    (_NEW_DOWN, _DECIDED): Rule(_DOWN, Change.NEVER_UP, Count.ZERO, Wait.DOWN),
    (_UP, _PASSED): Rule(_UP, Change.NONE, Count.ZERO, Wait.LOOP),
    (_UP, _RISING): Rule(_UP, Change.NONE, Count.ZERO, Wait.LOOP),
    (_UP, _PARTIAL): Rule(_UP, Change.NONE, Count.ZERO, Wait.LOOP),
    (_UP, _FAILED): Rule(_UP, Change.ATTEMPT, Count.ONE_MORE, Wait.RETRY),
    (_UP, _DECIDED): Rule(_DOWN, Change.WENT_DOWN, Count.ZERO, Wait.DOWN),
    (_DOWN, _PASSED): Rule(_UP, Change.RECOVERED, Count.ZERO, Wait.LOOP),
    (_DOWN, _RISING): Rule(_DOWN, Change.NONE, Count.ZERO, Wait.LOOP),
    (_DOWN, _PARTIAL): Rule(_DOWN, Change.PART, Count.ZERO, Wait.PART),
    (_DOWN, _FAILED): Rule(_DOWN, Change.NONE, Count.ZERO, Wait.DOWN),
    (_DOWN, _DECIDED): Rule(_DOWN, Change.NONE, Count.ZERO, Wait.DOWN),
}

# SMTP_CHECK makes retry + 1 attempts in each cycle even while it is down.
RETRYING_WHILE_DOWN: Final[Rules] = {
    **RULES,
    (_NEW_DOWN, _FAILED): Rule(_NEW_DOWN, Change.NONE, Count.ONE_MORE, Wait.RETRY),
    (_DOWN, _FAILED): Rule(_DOWN, Change.NONE, Count.ONE_MORE, Wait.RETRY),
}

# HTTP_GET and SSL_GET: no event for the first failure of a check that starts down.
QUIET_UNTIL_UP: Final[Rules] = {
    **RULES,
    (_NEW_DOWN, _FAILED): Rule(_DOWN, Change.NONE, Count.ZERO, Wait.DOWN),
    (_NEW_DOWN, _DECIDED): Rule(_DOWN, Change.NONE, Count.ZERO, Wait.DOWN),
}


class CheckBehaviour(NamedTuple):
    """How a kind of check behaves.

    - `retries_used_at_start`: the first failure after a fresh start takes the check down.
    - `longer_wait_while_down`: a check that is down waits for the longer of delay_loop and
      delay_before_retry.
    - `reports_first_success`: the first success causes a mail, even if the check has started up.
    - `event_driven`: the check follows a file or a BFD session, and is never run.
    """

    rules: Rules = RULES
    retries_used_at_start: bool = True
    longer_wait_while_down: bool = False
    reports_first_success: bool = False
    event_driven: bool = False


DEFAULT_BEHAVIOUR: Final = CheckBehaviour()


class Transition(NamedTuple):
    """The effect of a verdict on a check.

    `delay` is the seconds until the next run. `was_up`, `had_run` and `attempt` (the number of failures in a
    row) describe the check before the verdict.
    """

    change: Change
    delay: float
    was_up: bool
    had_run: bool
    attempt: int


class CheckerState:
    """One check of one real server; the same object across reloads.

    - `failures` counts the failures in a row that have not taken the check down yet (`retry`).
    - `successes` counts the successes in a row that have not brought the check up yet (`rise`).
    - `requested_weight` is the weight that a dynamic check asks for. None means the configured weight.
    - `last`, the latest verdict, and `history` are shown in the status. After a run, the module `report` sets
      `last` and `requested_weight`; `take` changes neither.
    - `server` is set by the `ServerState` that gets the check. It is None again after a reload has removed
      the check. Later verdicts are then ignored.

    The constructor's `fresh` is true at a start of the daemon, and false in a reload.
    """

    __slots__ = (
        "requested_weight",
        "config",
        "failures",
        "history",
        "last",
        "percent",
        "replaces_failing",
        "saved_name",
        "state",
        "server",
        "silent_runs",
        "successes",
    )

    def __init__(self, config: CheckConfig, *, up: bool, fresh: bool) -> None:
        self.config = config
        self.state = CheckState.NEW_UP if up else CheckState.NEW_DOWN
        self.failures = config.retry if fresh and behaviour_of(config).retries_used_at_start else 0
        self.successes = 0
        self.silent_runs = 0  # consecutive runs in which the host has not answered at all
        self.requested_weight: int | None = None
        self.percent: int | None = None  # of an agent, for `scale`
        self.last: Verdict | None = None
        # Set by `replace_failing`, and never cleared: `probing.subscriptions` reads it to time the first run.
        self.replaces_failing = False
        self.saved_name = ""  # cache for the key under which `saved_state` stores this check
        self.history: History | None = None
        self.server: ServerState | None = None

    @property
    def up(self) -> bool:
        return self.state in (_UP, _NEW_UP)

    @property
    def has_run(self) -> bool:
        return self.state in (_UP, _DOWN)

    @property
    def is_probed(self) -> bool:
        """Whether its results come from runs, and not from events, which may never come."""
        return self.config.KIND not in ("FILE_CHECK", "BFD_CHECK")

    def begin_with(self, verdict: Passed | Failed) -> None:
        """Start with a known result, without an event."""
        self.last = verdict
        self.failures = self.successes = 0
        self.state = CheckState.UP if isinstance(verdict, Passed) else CheckState.DOWN
        self.requested_weight = verdict.weight if isinstance(verdict, Passed) else None

    def replace_failing(self) -> None:
        """Start in the down state, because this check replaces one that was failing.

        Editing a check must not make a broken server count as healthy. A check whose result is already known
        keeps that result. A FILE_CHECK without a result has no file and might never get one, so it is left
        alone too.
        """
        if self.last is None and self.config.KIND != "FILE_CHECK":
            self.state = CheckState.NEW_DOWN
            self.replaces_failing = True

    def remember(self, verdict: Verdict, started: float, ended: float) -> None:
        """Add a run to the history."""
        if self.history is None:
            self.history = History()
        self.history.add(verdict, started, ended)

    def take(self, verdict: Passed | Failed) -> Transition:
        """Apply one verdict."""
        was_up = self.up
        had_run = self.has_run
        attempt = self.failures
        check_input = self._input(verdict)
        is_silent = isinstance(verdict, Failed) and verdict.reason in HOST_IS_GONE
        self.silent_runs = self.silent_runs + 1 if is_silent else 0
        rule = behaviour_of(self.config).rules[self.state, check_input]
        self.state = rule.state
        self.failures = attempt + 1 if rule.failures is Count.ONE_MORE else 0
        if check_input is not CheckInput.PARTIAL:  # all parts together are one success
            self.successes = self.successes + 1 if check_input is CheckInput.RISING else 0
        return Transition(rule.change, delay(self.config, rule.wait), was_up, had_run, attempt)

    @property
    def is_removed(self) -> bool:
        """Whether the check, its server or its service is no longer configured."""
        return self.server is None or self.server.service is None

    def adopt(self, config: CheckConfig) -> None:
        """Continue with a changed configuration of the same check."""
        if self.requested_weight is not None:
            # AGENT_CHECK asks for a share of the server's weight, so it rescales; others keep the value.
            self.requested_weight = config.carry_weight(self.config, self.requested_weight)
        self.config = config
        self.saved_name = ""
        self.failures = min(self.failures, config.retry)
        self.successes = min(self.successes, config.rise - 1)

    def _input(self, verdict: Passed | Failed) -> CheckInput:
        if isinstance(verdict, Passed):
            if verdict.partial:
                return CheckInput.PARTIAL
            # With `rise 3`, the successes of a check that is down are RISING, RISING, PASSED.
            rising = not self.up and self.successes + 1 < self.config.rise
            return CheckInput.RISING if rising else CheckInput.PASSED
        # With `retry 2`, the failures of a check that has just passed are FAILED, FAILED, DECIDED.
        return CheckInput.FAILED if self.failures < self.config.retry else CheckInput.DECIDED


def behaviour_of(config: CheckConfig) -> CheckBehaviour:
    behaviour: CheckBehaviour = config.BEHAVIOUR or DEFAULT_BEHAVIOUR
    return behaviour


def delay(config: CheckConfig, wait: Wait) -> float:
    """Return the delay in seconds."""
    if wait is Wait.RETRY:
        return config.delay_before_retry
    if wait is Wait.PART:
        return config.partial_delay()
    if wait is Wait.DOWN and behaviour_of(config).longer_wait_while_down:
        return max(config.delay_before_retry, config.delay_loop)
    return config.delay_loop

"""MISC_CHECK: a command exits with status 0. keepalived.conf(5).

With `misc_dynamic` the statuses 2..255 are a success too, with a weight of status - 2. A command that is
killed or exceeds `misc_timeout` is a failure. If the command cannot be executed, the verdict is Unknown.
As in keepalived, that verdict still ends the down state in which a check with `alpha` starts.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Final

from keepalive_py.checkers.operations import Checker, Exit, Probe, ProbeFailed, Run
from keepalive_py.config.blocks.check import CheckConfig
from keepalive_py.config.schema.declarations import Draft, OnMissingValue, extra_keyword, keyword
from keepalive_py.config.schema.value_types import Account, Flag, Integer, Script, ScriptLine
from keepalive_py.health.checker_state import CheckBehaviour
from keepalive_py.health.events import AttemptFailed, CheckEvent, CheckFailed, CheckPassed, CheckReported
from keepalive_py.health.messages.check_messages import CheckMessages, Line, server_name
from keepalive_py.health.messages.names import vs_name
from keepalive_py.health.verdict import PASSED, Failed, Passed, Reason, Unknown, Verdict
from keepalive_py.net import Endpoint
from keepalive_py.system import accounts

TIMEOUT: Final = Integer(0, 4294, lenient=True)  # the seconds that fit into 32 bits as microseconds


class MiscMessages(CheckMessages):
    def passed(self, event: CheckPassed) -> Line:
        return self._line(event, "succeeded")

    def failed(self, event: CheckFailed) -> Line:
        retries = f"after {_retries(event.check)}" if event.check.retry else "with retry disabled"
        return self._line(event, f"{_failure_word(event.verdict)} {retries}{_exit(event.verdict)}")

    def attempt(self, event: AttemptFailed) -> Line:
        if event.last:  # no retry is left, and `failed` gives the line
            return None
        number = event.attempt  # 0 for the first attempt, 1 for the first retry
        check = event.check
        retries = f" on retry {number}/{check.retry}" if number else f", will do {_retries(check)}"
        return self._line(event, f"{_failure_word(event.verdict)}{retries}{_exit(event.verdict)}")

    def mail(self, event: CheckReported) -> Line:
        result = "succeeded" if isinstance(event.verdict, Passed) else _failure_word(event.verdict)
        return f"=> MISC CHECK {result} on service <="

    @staticmethod
    def _line(event: CheckEvent, result: str) -> str:
        servers = f"{server_name(event)} VS {vs_name(event.vs)}"
        return f"Misc check for [{servers}] by [{event.check.label()}] {result}."


def _failure_word(verdict: Failed) -> str:
    return "timed out" if verdict.reason is Reason.TIMEOUT else "failed"


def _retries(check: CheckConfig) -> str:
    return f"{check.retry} {'retry' if check.retry == 1 else 'retries'}"


def _exit(verdict: Failed) -> str:
    if verdict.reason is Reason.TIMEOUT:
        return ""
    if verdict.signal is not None:
        return f" (due to signal {verdict.signal})"
    return f" (exited with status {verdict.exit_status})" if verdict.exit_status is not None else ""


@dataclass(frozen=True, slots=True, kw_only=True)
class MiscCheck(CheckConfig):
    """The MISC_CHECK block."""

    KIND: ClassVar[str] = "MISC_CHECK"
    SUMMARY: ClassVar[str] = "Run a command."
    EXAMPLE: ClassVar[str] = 'misc_path "/bin/ping -c1 10.0.0.11"; misc_timeout 3'
    TESTS_UDP: ClassVar[bool] = True  # `config lint` accepts it for a UDP service
    MESSAGES: ClassVar = MiscMessages()
    BEHAVIOUR: ClassVar = CheckBehaviour(reports_first_success=True)  # by mail, even if it was never down
    DEFAULTS: ClassVar = {"retry": 0}
    # `user` has no field: `on_finish` stores its value in `script`.
    EXTRA_KEYWORDS: ClassVar = (
        extra_keyword(
            "user", Account(), on_missing=OnMissingValue.ERROR, doc="User and group of the command."
        ),
    )

    script: Script = keyword(
        "misc_path",
        ScriptLine(account=False),
        on_missing=OnMissingValue.QUIET,
        default=Script((), ""),
        doc="Command to run; quote it together with its arguments.",
    )
    timeout: int = keyword(
        "misc_timeout",
        TIMEOUT,
        default=0,
        unit="s",
        doc="Time limit of the command; 0: the virtual server's delay_loop.",
    )
    dynamic: bool = keyword(
        "misc_dynamic",
        Flag(),
        default=False,
        doc="An exit status of 2 or more is a success, and sets the weight to the status less 2.",
    )
    service_delay_loop: float = 60.0  # the virtual server's delay_loop: the timeout if `timeout` is 0

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        """Complete the parsed values of the block, before the check is built from them."""
        script = draft.values.get("script")
        if script is None or not script.argv:
            draft.refuse("check-without-command", "MISC_CHECK has no misc_path", "the check is ignored")
            return
        draft.values["script"] = _with_account(draft, _through_shell(script))
        draft.values["service_delay_loop"] = draft.context.service_delay_loop

    def extra_values(self) -> Iterator[tuple[str, Any]]:
        """Yield the value of `user`, for writing the block as text again."""
        if self.script.user is not None:
            yield "user", (self.script.user, self.script.group)

    def for_member(self, endpoint: Endpoint, weight: int) -> MiscCheck:
        """Return the check for one member of a pool.

        All members run the same command, so the environment tells the command which server to test.
        """
        environment = (
            ("KEEPALIVE_SERVER_ADDRESS", str(endpoint.address)),
            ("KEEPALIVE_SERVER_PORT", str(endpoint.port)),
        )
        return replace(self, script=replace(self.script, environment=environment))

    def identity(self) -> tuple[object, ...]:
        return (self.KIND, self.dynamic, self.script.argv, self.script.user, self.script.group)

    def reload_identity(self) -> tuple[object, ...]:
        """Return the identity with the configured path, so that a symbolic link may get a new target."""
        script = self.script
        path = script.link or script.argv[0]  # if `link` is set, `argv` has the link's target
        return (self.KIND, self.dynamic, (path, *script.argv[1:]), script.user, script.group)

    def label(self) -> str:
        return self.script.argv[0]


def _through_shell(script: Script) -> Script:
    """Wrap a command such as `</path/file` in a shell. It tests whether the file can be opened."""
    if not script.argv[0].startswith("<"):
        return script
    return replace(script, argv=("/bin/sh", "-c", script.command))


def _with_account(draft: Draft, script: Script) -> Script:
    account = draft.values.get("user")
    if account is None:
        return script
    user, group = account
    name = user  # the name that is being looked up, for the message
    try:
        accounts.account(user)
        name = group
        accounts.account(user, group)
    except LookupError:
        draft.report("unknown-account", f"`{name}` is not an account on this host", field="user")
        # Drop the check without `draft.refuse`, which would count as a defect of the file. The cause is an
        # account that this host lacks.
        draft.refused = True
    return replace(script, user=user, group=group)


def misc_check(config: MiscCheck) -> Probe:
    """Run the check once. The probing engine executes the `Run`, and sends its result back."""
    try:
        result: Exit = yield Run(config.script, config.timeout or config.service_delay_loop)
    except ProbeFailed as failed:
        # FAULT means that the command cannot be executed, which says nothing about the server.
        if failed.reason is not Reason.FAULT:
            raise
        return Unknown(Reason.LOCAL_ERROR, failed.detail, ends_alpha=True)
    return evaluate(result, config.dynamic)


def evaluate(result: Exit, dynamic: bool) -> Verdict:
    """Return the verdict for a finished command."""
    if result.timed_out:
        return Failed(Reason.TIMEOUT, "timed out", result.status, result.signal)
    if result.signal is not None:
        return Failed(Reason.KILLED, f"killed by signal {result.signal}", signal=result.signal)
    status = result.status or 0
    if status == 0:
        return PASSED
    if dynamic and status > 1:
        return Passed(weight=status - 2)
    return Failed(Reason.EXIT_STATUS, f"exit status {status}", exit_status=status)


def exit_status_of(verdict: Verdict | None) -> int:
    """Return the exit status behind a verdict of `evaluate`, or 0 if it has none."""
    if isinstance(verdict, Passed) and verdict.weight is not None:
        return verdict.weight + 2
    return (verdict.exit_status or 0) if isinstance(verdict, Failed) else 0


def sharing_key(config: MiscCheck) -> object:
    """Return the key by which equal checks of several real servers share one run of the command."""
    script = config.script  # two links to one file, such as pgrep and pkill, are two programs
    return (config.identity(), script.link, config.timeout or config.service_delay_loop, *script.environment)


# `child`: a run counts against the limit of child processes, and the interval counts from its start.
CHECKER: Final = Checker("MISC_CHECK", MiscCheck, misc_check, sharing_key=sharing_key, child=True)

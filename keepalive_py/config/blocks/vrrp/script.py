"""The block `vrrp_script NAME { }`: a command or check whose result changes VRRP priorities. Pure.

The parser collects a block in a `Draft`: `head` is the NAME, `values` has the values by field, and `written`
the fields that a line has set. It calls `on_open` after the first line, and `on_finish` before it builds the
dataclass. `draft.report` adds a diagnostic, and `draft.refuse` also drops the block.

The EXTRA_KEYWORDS have no field of their own. Their values wait in `values`, under the name `into`, until
`on_finish` moves them to fields.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, Final

from keepalive_py.config.blocks.check import (
    TIMING,
    CheckConfig,
    CheckContext,
    NetworkCheckConfig,
    build_check,
)
from keepalive_py.config.blocks.track_file import WeightLine
from keepalive_py.config.language.diagnostics import Span
from keepalive_py.config.schema.declarations import (
    Draft,
    Keyword,
    OnDuplicate,
    OnMissingValue,
    extra_keyword,
    keyword,
)
from keepalive_py.config.schema.value_types import Account, Flag, Integer, Script, ScriptLine, Seconds
from keepalive_py.net import Endpoint, parse_address

__all__ = ["LOCALHOST", "NO_TRACKERS", "TrackScript"]

MAX_WEIGHT = 253
# A check in a `vrrp_script` has no real server. This is its default target; `connect_port` must give the
# port.
LOCALHOST: Final = Endpoint(parse_address("127.0.0.1"), 0)
# The checks that a `vrrp_script` does not accept. VRRP has its own keywords for scripts, files and BFD, and
# the other two mean nothing without a real server.
NO_TRACKERS: Final = ("MISC_CHECK", "FILE_CHECK", "BFD_CHECK", "AGENT_CHECK", "TOA_CHECK")


def _keep_reverse(line: tuple[int, bool], draft: Draft) -> tuple[int, bool]:
    """A second `weight` line replaces the number but keeps an earlier `reverse`, as in keepalived."""
    weight, reverse = line
    _, earlier_reverse = draft.values.get("weight_line", line)
    return weight, reverse or earlier_reverse


@dataclass(frozen=True, slots=True, kw_only=True)
class TrackScript:
    """A `vrrp_script` block: a command that runs at an interval, or one of `checks` instead.

    With weight 0, its failure puts the instances into the state FAULT. Times are in seconds."""

    EXTRA_KEYWORDS: ClassVar[tuple[Keyword, ...]] = (
        extra_keyword(
            "weight", WeightLine(MAX_WEIGHT), into="weight_line", on_missing=OnMissingValue.ERROR,
            check=_keep_reverse, default_text="0",
            doc="A positive weight raises the priority of tracking VRRP instances while the script"
            " succeeds. A negative one lowers it otherwise. With 0, a failure causes the state FAULT.",
        ),
        extra_keyword(
            "user", Account(), into="account", on_missing=OnMissingValue.ERROR,
            doc="User and group of the script.",
        ),
    )  # fmt: skip

    name: str = ""
    script: Script | None = keyword(
        "script", ScriptLine(account=False), default=None, on_duplicate=OnDuplicate.REFUSED,
        on_missing=OnMissingValue.ERROR, doc="Command to run, without a shell. Status 0 is a success.",
    )  # fmt: skip
    interval: float = keyword(
        "interval",
        Seconds(0.001, 1_000_000, lenient=True),
        default=1.0,
        unit="s",
        doc="Time between two starts of the script.",
    )
    timeout: float | None = keyword(
        "timeout", Seconds(0.001, 1_000_000, lenient=True), default=None, unit="s",
        doc="Time after which the script has failed and is ended; by default the interval.",
    )  # fmt: skip
    weight: int = 0
    reverse: bool = False
    rise: int = keyword(
        "rise",
        Integer(1, 2**31 - 1, lenient=True),
        default=1,
        doc="Consecutive successes until the script counts as successful.",
    )
    fall: int = keyword(
        "fall",
        Integer(1, 2**31 - 1, lenient=True),
        default=1,
        doc="Consecutive failures until the script counts as failed.",
    )
    init_fail: bool = keyword(
        "init_fail", Flag(), default=False, doc="Count as failed until the first success."
    )
    # At most one check. It is a tuple, so that tools can treat it like the checks of a real server.
    checks: tuple[NetworkCheckConfig, ...] = ()
    where: Span | None = field(default=None, compare=False)

    def extra_values(self) -> Iterator[tuple[str, Any]]:
        """Yield the EXTRA_KEYWORDS with their values, for writing the block as text."""
        if (self.weight, self.reverse) != (0, False):
            yield "weight", (self.weight, self.reverse)
        if self.script is not None and self.script.user is not None:
            yield "user", (self.script.user, self.script.group)

    @property
    def check_defaults(self) -> dict[str, Any]:
        """What its check inherits."""
        return _check_defaults(self.interval, self.timeout)

    @classmethod
    def on_open(cls, draft: Draft) -> None:
        """Provide the context that a check otherwise gets from its real server."""
        draft.context = CheckContext(server=LOCALHOST, track_files={}, bfd_instances={})

    @classmethod
    def on_finish(cls, draft: Draft) -> None:
        values = draft.values
        values["name"] = draft.head
        values["weight"], values["reverse"] = values.get("weight_line", (0, False))
        script = values.get("script")
        checks = values.pop("checks", ())  # still drafts
        if len(checks) + (script is not None) > 1:
            summary = f"vrrp_script {draft.head} has more than one script or check: it is left out"
            draft.refuse("several-checks", summary, "each needs a vrrp_script of its own: track them all")
        elif checks:
            values["checks"] = _build_check(draft, checks[0])
        elif script is None:
            draft.refuse("no-script", f"vrrp_script {draft.head} has no script: it is left out")
        elif "account" in values:
            user, group = values["account"]
            values["script"] = replace(script, user=user, group=group)


def _check_defaults(interval: float, timeout: float | None) -> dict[str, Any]:
    return {"delay_loop": interval, "connect_timeout": timeout or interval}


def _build_check(draft: Draft, check: Draft) -> tuple[CheckConfig, ...]:
    """Build the check with the timing of its vrrp_script, whose draft is `draft`. If the check is unusable,
    refuse the whole vrrp_script."""
    for name in TIMING:  # delay_loop, retry and the like
        if name in check.written:
            advice = "the vrrp_script decides: use its interval, rise, fall and init_fail"
            check.report("check-timing", f"`{name}` has no effect in a vrrp_script", advice, field=name)
            check.values.pop(name, None)
    if "account" in draft.values:
        advice = "only checks in a worker have a user: write it in their block"
        draft.report("check-user", "`user` of a vrrp_script is only for `script`", advice, field="account")
    left_out = f"vrrp_script {draft.head} is left out"
    if "connect_port" not in check.values and not getattr(check.block, "PORTLESS", False):
        draft.refuse(
            "no-port", f"{check.title} has no port, so {left_out}", "it checks no server: add connect_port"
        )
        return ()
    interval = draft.values.get("interval", 1.0)
    draft.context.service_delay_loop = interval
    built = build_check(check, [_check_defaults(interval, draft.values.get("timeout"))])
    # One block can expand to several checks, such as SMTP_CHECK with several hosts. A tracker needs exactly
    # one.
    parts = () if built is None else built.expand()
    if len(parts) != 1:
        draft.refuse("no-script", f"{check.title} must be one valid check, so {left_out}")
    return parts

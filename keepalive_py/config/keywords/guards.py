"""Keywords that keep failing or flapping health checks from disrupting a service. Pure.

All are off by default, so that the daemon behaves like keepalived. The modules `depool`, `slow_start`,
`damping` and `checker_state` of `health/` implement them.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from keepalive_py.config.language.lines import LogicalLine
from keepalive_py.config.schema.declarations import BadValue, Kind, extra_keyword, keyword
from keepalive_py.config.schema.value_types import Integer, Seconds, first_argument

__all__ = ["COUNT_DEFAULTS", "FALL", "RISE", "Failures", "GuardKeywords", "Percentage"]

MAX_COUNT: Final = 1000

_PERCENT = re.compile(r"([0-9]{1,3})%")
_FRACTION = re.compile(r"([01])(?:\.([0-9]{1,2}))?|\.([0-9]{1,2})")


@dataclass(frozen=True, slots=True)
class Percentage(Kind):
    """A share, written as `50%` or as the fraction `0.5`. The value is whole percent."""

    WORDS = 1  # the number of words that the value takes
    name: str = "percent % | fraction 0..1"

    def parse(self, line: LogicalLine) -> int:
        text = first_argument(line, "a share such as 50% or 0.5")
        value = self._percent(text)
        if value is None or value > 100:
            raise BadValue(
                f"`{text}` is not a share of the pool",
                expected="0%..100% or 0..1 in hundredths",
                code="bad-number",
            )
        return value

    def _percent(self, text: str) -> int | None:
        percent = _PERCENT.fullmatch(text)
        fraction = _FRACTION.fullmatch(text)
        if percent:
            return int(percent[1])
        if fraction:
            whole, decimals, bare = fraction.groups()  # `bare`: the decimals without a whole part, as in `.5`
            # The decimals are hundredths: `0.5` and `.50` both give 50.
            return 100 * int(whole or 0) + int((decimals or bare or "0").ljust(2, "0"))
        return None

    def write(self, value: int) -> str:
        return f"{value}%"


@dataclass(frozen=True, slots=True)
class Failures(Integer):
    """The value of `fall`: the consecutive failures until a server is down.

    It is stored in the field of `retry`, which counts only the failures after the first. So `fall 3` gives 2.
    """

    def read(self, text: str, word: int = 1) -> int:
        return Integer.read(self, text, word) - 1

    def write(self, value: int) -> str:
        return str(value + 1)


FALL: Final = extra_keyword(
    "fall",
    Failures(1, MAX_COUNT),
    into="retry",
    since="ours",
    doc="Consecutive failures until the server is down: fall 3 is retry 2.",
)
RISE: Final = Integer(1, MAX_COUNT)

# Keywords of real and virtual servers that set defaults for their checks.
COUNT_DEFAULTS: Final = (
    FALL,
    extra_keyword(
        "rise",
        RISE,
        since="ours",
        doc="Default for the checks: consecutive successes until the server is up.",
    ),
)


@dataclass(frozen=True, kw_only=True)
class GuardKeywords:
    """The keywords of a virtual server that limit the effect of its checks."""

    __slots__ = ()  # this is only a base class; the virtual server's class has the slots

    depool_threshold: int = keyword(
        "depool_threshold",
        Percentage(),
        default=0,
        unit="%",
        since="ours",
        doc="Share of the pool that always stays in service, even if its checks fail.",
    )
    slow_start: float = keyword(
        "slow_start",
        Seconds(0, 86400),
        default=0.0,
        unit="s",
        since="ours",
        doc="Time over which the weight of a recovered server rises in steps.",
    )
    damping_half_life: float = keyword(
        "damping_half_life",
        Seconds(0, 86400),
        default=0.0,
        unit="s",
        since="ours",
        doc="Keep a flapping server out of service. Each failure adds 1 to a penalty, which halves in this "
        "time. A server that recovers with a penalty of 3 or more stays out until the penalty is below "
        "1.5.",
    )

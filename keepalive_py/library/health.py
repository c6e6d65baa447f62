"""Whether the checks of a server have passed since a moment, by the rows of `/v1/servers`. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from keepalive_py.health.history import SIZE

__all__ = ["lacks_runs", "obstacles"]

Row = Mapping[str, Any]

WITHOUT_RUNS: Final = ("FILE_CHECK", "BFD_CHECK")  # they report each change by themselves


def _results_since(check: Row, moment: float) -> list[bool | None]:
    """Return the results of the runs that began at or after a Unix time of the daemon."""
    runs = check["history"]
    if not runs:
        return []
    now = check["last_at"] + runs[-1]["age_seconds"]
    return [
        run["passed"] for run in runs if now - run["age_seconds"] - (run["duration_seconds"] or 0) >= moment
    ]


def _runs_needed(check: Row) -> int:
    """Each `url` of a check has a run of its own."""
    return int(min(check.get("parts", 1), SIZE))


def lacks_runs(servers: Sequence[Row], moment: float) -> bool:
    """Tell whether a check has had neither a whole round nor a failure since that moment."""
    for check in (each for server in servers for each in server["checks"]):
        results = _results_since(check, moment)
        if check["kind"] not in WITHOUT_RUNS and all(results) and len(results) < _runs_needed(check):
            return True
    return False


def obstacles(servers: Sequence[Row], moment: float) -> Iterator[str]:
    """Yield why these servers are not known to be healthy."""
    for server in servers:
        name = f"{server['server']} of {server['service']}"
        reasons = list(filter(None, (_obstacle(check, moment) for check in server["checks"])))
        if not reasons and not server["alive"]:
            reasons.append("it is down, because a check cannot run")
        yield from (f"{name}: {reason}" for reason in reasons)


def _obstacle(check: Row, moment: float) -> str:
    kind, last = check["kind"], check["last"]
    if last is not None and last["result"] != "passed":
        return f"{kind} says {last['reason']}: {last['detail']}".removesuffix(": ")
    if kind in WITHOUT_RUNS:
        return "" if check["up"] else f"{kind} is down"
    needed = _runs_needed(check)
    latest = _results_since(check, moment)[-needed:]
    if len(latest) < needed or not all(latest):
        return f"{kind} has not passed since the call"
    return "" if check["up"] else f"{kind} has passed {check['successes']} of {check['rise']} times"

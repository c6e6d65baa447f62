"""The tests behind `Control.wait_healthy`: have the checks of a server passed since a given time? Pure.

All functions read rows of the response to `/v1/servers`. `moment` is a Unix time of the daemon's clock.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from keepalive_py.health.history import SIZE

__all__ = ["lacks_runs", "reasons_to_wait"]

Row = Mapping[str, Any]

WITHOUT_RUNS: Final = ("FILE_CHECK", "BFD_CHECK")  # these are not polled: they report each change


def _results_since(check: Row, moment: float) -> list[bool | None]:
    """Return the results of the runs that began at or after `moment`."""
    runs = check["history"]
    if not runs:
        return []
    now = check["last_at"] + runs[-1]["age_seconds"]  # when the daemon wrote the response
    results = []
    for run in runs:
        started_at = now - run["age_seconds"] - (run["duration_seconds"] or 0)
        if started_at >= moment:
            results.append(run["passed"])
    return results


def _runs_needed(check: Row) -> int:
    """Return how many runs make one round: one for each `url`, but at most the size of the history."""
    return int(min(check.get("parts", 1), SIZE))


def lacks_runs(servers: Sequence[Row], moment: float) -> bool:
    """Tell whether any check has neither completed a round nor failed since `moment`.

    A round is one run for each part of a check, such as each `url`.
    """
    for server in servers:
        for check in server["checks"]:
            results = _results_since(check, moment)
            if check["kind"] not in WITHOUT_RUNS and all(results) and len(results) < _runs_needed(check):
                return True
    return False


def reasons_to_wait(servers: Sequence[Row], moment: float) -> Iterator[str]:
    """Yield why these servers are not known to be healthy."""
    for server in servers:
        name = f"{server['server']} of {server['service']}"
        reasons = list(filter(None, (_reason_to_wait(check, moment) for check in server["checks"])))
        if not reasons and not server["alive"]:
            reasons.append("it is down, because a check cannot run")
        yield from (f"{name}: {reason}" for reason in reasons)


def _reason_to_wait(check: Row, moment: float) -> str:
    """Return why a check does not count as passed, or "" if it does."""
    kind = check["kind"]
    last = check["last"]
    if last is not None and last["result"] != "passed":
        return f"{kind} says {last['reason']}: {last['detail']}".removesuffix(": ")
    if kind in WITHOUT_RUNS:
        return "" if check["up"] else f"{kind} is down"
    needed = _runs_needed(check)
    latest = _results_since(check, moment)[-needed:]
    if len(latest) < needed or not all(latest):
        return f"{kind} has not passed since the call"
    return "" if check["up"] else f"{kind} has passed {check['successes']} of {check['rise']} times"

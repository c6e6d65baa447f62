"""The errors that requests for real servers and for addresses have in common."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from keepalive_py.control.ending_command import STILL_OUT, ending_commands
from keepalive_py.control.http.errors import ApiError
from keepalive_py.health.actors import MAX_PER_AUTHOR

__all__ = ["abbreviate", "still_out", "too_many_overrides"]

MAX_NAMED: Final = 5  # entries of a list in an error text


def abbreviate(names: Sequence[str]) -> str:
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return ", ".join(names[:MAX_NAMED]) + more


def still_out(
    targets: Sequence[str], rest: Sequence[Mapping[str, Any]], reply: Mapping[str, Any], hint: str = ""
) -> ApiError:
    """Return the error for a request that should have brought its targets back, but has left the `rest`.

    What the request could change has changed, and the details have its `reply`.
    """
    others = abbreviate([f"{row['action']} by {row['by']}: {row['reason'] or 'no reason'}" for row in rest])
    text = f"{abbreviate(targets)} still has an override ({others})"
    hint = hint or f"if its work is over, run: {'; '.join(ending_commands(rest)[:MAX_NAMED])}"
    return ApiError(409, STILL_OUT, text, hint, {**reply, "rest": rest})


def too_many_overrides(target: str, by: str) -> ApiError:
    return ApiError(
        409,
        "too-many-overrides",
        f"{by} has reached the limit of {MAX_PER_AUTHOR} overrides with different reasons for {target}",
        "use one of those reasons again, or end some: `keepalive-ctl overrides` lists them",
    )

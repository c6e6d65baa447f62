"""The errors that requests for real servers and for addresses have in common."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from keepalive_py.control.http.errors import ApiError
from keepalive_py.health.actors import MAX_PER_AUTHOR

__all__ = ["abbreviate", "no_such_reason", "too_many_overrides"]

MAX_NAMED: Final = 5  # entries of a list in an error text


def abbreviate(names: Sequence[str]) -> str:
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return ", ".join(names[:MAX_NAMED]) + more


def no_such_reason(target: str, reason: str, present: Iterable[str], details: Mapping[str, Any]) -> ApiError:
    reasons = [f"`{other}`" if other else "no reason" for other in dict.fromkeys(present)]
    text = f"{target} has no override with the reason `{reason}`"
    return ApiError(
        404, "not-found", text, f"the reasons of its overrides are: {abbreviate(reasons)}", details
    )


def too_many_overrides(target: str, by: str) -> ApiError:
    return ApiError(
        409,
        "too-many-overrides",
        f"{by} has reached the limit of {MAX_PER_AUTHOR} overrides with different reasons for {target}",
        "use one of those reasons again, or end some: `keepalive-ctl overrides` lists them",
    )

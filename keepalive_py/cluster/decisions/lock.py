"""Who may take and free the maintenance lock. `holder` is the node that has it, or None. Pure."""

from __future__ import annotations

__all__ = ["may_acquire", "must_release", "must_take"]


def may_acquire(node: str, holder: str | None) -> bool:
    return holder is None or holder == node


def must_take(holder: str | None, *, is_out: bool) -> bool:
    """Return whether a node that is out of service has to take the free lock. It can be out without the lock
    if it was forced out, or if another node was forced out after it."""
    return is_out and holder is None


def must_release(node: str, holder: str | None, *, is_out: bool) -> bool:
    return holder == node and not is_out

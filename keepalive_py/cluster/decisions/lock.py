"""Who may take and free the maintenance lock. `holder` is the node that has it, or None. Pure."""

from __future__ import annotations

__all__ = ["may_acquire", "must_release", "must_take"]


def may_acquire(node: str, holder: str | None) -> bool:
    return holder is None or holder == node


def must_take(holder: str | None, *, is_out: bool) -> bool:
    """A node can be out of service without the lock: it was forced out, or another one was after it."""
    return is_out and holder is None


def must_release(node: str, holder: str | None, *, is_out: bool) -> bool:
    return holder == node and not is_out

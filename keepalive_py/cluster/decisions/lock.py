"""Who may take and free the maintenance lock. Pure.

The lock lets only one node of the cluster go out of service at a time. `holder` is the node that has the
lock, or None. `is_out` says whether this node is out of service.
"""

from __future__ import annotations

__all__ = ["may_acquire", "must_release", "must_take"]


def may_acquire(node: str, holder: str | None) -> bool:
    return holder is None or holder == node


def must_take(holder: str | None, *, is_out: bool) -> bool:
    """Return whether this node has to take the lock because it is out of service and the lock is free.

    A node can be out without the lock if it was forced out, or if another node was forced out after it.
    """
    return is_out and holder is None


def must_release(node: str, holder: str | None, *, is_out: bool) -> bool:
    return holder == node and not is_out

"""Report failed writes to etcd as a problem, and pause before the next attempt."""

from __future__ import annotations

from keepalive_py.cluster.gateway import EtcdError
from keepalive_py.problem import Problem
from keepalive_py.system.conditions import Condition


class WriteFailures(Condition):
    """A context manager for a task that writes to etcd while this node follows it.

    The problem is dropped when the task ends, because the loss of the connection is reported separately.
    """

    def __enter__(self) -> WriteFailures:
        return self

    def __exit__(self, *_: object) -> None:
        self.forget()

    async def wait_after(self, subject: str, error: EtcdError) -> None:
        """Report the error, and wait until the next attempt is due."""
        what = f"cannot write {subject}"
        remedy = "check the health of etcd, and the permissions of the user"
        problem = Problem("etcd_write_failed", what, "cluster", str(error), remedy)
        self.report(problem, f"Cluster: {what}: {error}; retrying")
        await self.back_off()

"""The texts of the dump files about the load balancer."""

from __future__ import annotations

import json

from keepalive_py.aliases import fields as aliases
from keepalive_py.daemon.status import dump
from keepalive_py.daemon.status.context import SnapshotContext
from keepalive_py.daemon.status.snapshot import numbers, snapshot, statistics_text, virtual_server


class BalancerDumps:
    def __init__(self, context: SnapshotContext) -> None:
        self.context = context

    def data(self) -> str:
        rows = ((each, virtual_server(each, self.context)) for each in self.context.balancer.services)
        return dump.check_data(self.context.config, rows)

    def statistics(self) -> str:
        return statistics_text(aliases.SNAPSHOT.with_former(numbers(self.context)))

    def as_json(self) -> str:
        return json.dumps(aliases.SNAPSHOT.with_former(snapshot(self.context)), indent=2) + "\n"

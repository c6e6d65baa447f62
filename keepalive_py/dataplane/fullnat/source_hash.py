"""The problems of services with the scheduler `sh` on a kernel with the FULLNAT patches. Pure.

That `sh` deals out its buckets in turn, hashes only the client's address, and has no fallback.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from keepalive_py.config.model import Config, SchedulerFlag
from keepalive_py.health.decision import decide
from keepalive_py.health.lifecycle import start
from keepalive_py.plan.desired import desired, slots
from keepalive_py.plan.table import ServiceEntry, Table
from keepalive_py.problem import Problem

HASHES_PORT: Final = SchedulerFlag.SCHED2  # `sh-port`
USE_WRR: Final = "use `lvs_sched wrr`, with `persistence_timeout` if clients must stay"


def source_hash_problems(config: Config, table: Table) -> Iterator[Problem]:
    """Yield where such a service of `config` works in another way than it is written."""
    for vs in config.virtual_servers:
        if vs.scheduler != "sh":
            continue
        for slot in slots(vs, config):
            key = slot.service.key
            if key not in table:
                continue
            for what, remedy in _differences(table[key]):
                yield Problem("setting_substituted", what, str(key), "this is the FULLNAT kernel", remedy)


def predict_source_hash_problems(config: Config) -> Iterator[Problem]:
    """Yield the problems that `config` has before its first checks."""
    hashed = (vs for vs in config.virtual_servers if vs.scheduler == "sh")
    config = replace(config, virtual_servers=tuple(hashed))
    services, _events = start(config, 0.0)
    return source_hash_problems(config, desired(config, map(decide, services), sh_has_fallback=False))


def _differences(entry: ServiceEntry) -> Iterator[tuple[str, str]]:
    service = entry.service
    weights = {server.weight for server in entry.destinations.values()}
    if service.scheduler != "sh":
        what = f"lvs_sched sh runs as {service.scheduler} with persistence while a server has weight 0"
        yield what, f"none for a drain or a failure, with which it ends; otherwise {USE_WRR}"
    elif 0 in weights and len(weights) > 1:
        yield "with lvs_sched sh, the clients of a server with `weight 0` hang", "add `sh-fallback`"
    if len(weights - {0}) > 1:
        yield "lvs_sched sh gives all servers equal shares, whatever their weights", USE_WRR
    if HASHES_PORT in service.flags:
        yield "sh-port has no effect", "remove it"

"""Keep a hashing scheduler from choosing a server with weight 0, whose clients IPVS would refuse. Pure.

| scheduler | while | it gets |
|---|---|---|
| `sh`, `mh` | `Decision.has_idle_server` | its fallback flag |
| `sh` of a FULLNAT kernel | it needs or has that flag, and a server has weight 0 | `rr` with persistence |
| `dh` | `Decision.diverts`, and a server has weight 0 | `lblc`, which also chooses by the destination |

The FULLNAT kernels store the flag and ignore it, so those clients would hang until the weight returns.
Deleting the server would hang its open connections instead. Their `sh` gives all servers equal shares, and so
does `rr`. Persistence keeps each client on one server meanwhile, but only on this node, and the change
moves most clients. When `sh` returns, each client gets its former server again.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from keepalive_py.config.model import SchedulerFlag, VirtualServer
from keepalive_py.health.decision import Decision
from keepalive_py.plan.table import Service, ServiceEntry

HASHING: Final = ("sh", "dh", "mh")
FALLBACK: Final = SchedulerFlag.SCHED1  # `sh-fallback` and `mh-fallback`
SH_SUBSTITUTE: Final = "rr"
SUBSTITUTE_PERSISTENCE: Final = 300  # s


def avoid_idle_servers(entry: ServiceEntry, pool: Decision, *, sh_has_fallback: bool) -> ServiceEntry:
    """Return the entry with the settings of the table above."""
    service = entry.service
    if service.scheduler == "sh" and not sh_has_fallback:
        if (pool.has_idle_server or FALLBACK in service.flags) and _has_weight_zero(entry):
            timeout = service.persistence_timeout or SUBSTITUTE_PERSISTENCE
            service = replace(service, scheduler=SH_SUBSTITUTE, persistence_timeout=timeout)
    elif service.scheduler in ("sh", "mh") and pool.has_idle_server:
        service = replace(service, flags=service.flags | FALLBACK)
    elif service.scheduler == "dh" and pool.diverts and _has_weight_zero(entry):
        service = replace(service, scheduler="lblc")
    return entry if service is entry.service else replace(entry, service=service)


def gains_persistence(vs: VirtualServer, pool: Decision) -> bool:
    """Return whether a FULLNAT kernel gets the persistence of the substitute for this pool."""
    if vs.scheduler != "sh" or vs.persistence_timeout:
        return False
    needs_fallback = pool.has_idle_server or FALLBACK in vs.scheduler_flags
    return needs_fallback and 0 in (*pool.weights, pool.sorry_weight)


def refuses_for_weight_zero(service: Service, entry: ServiceEntry) -> bool:
    """Return whether a change of `entry` to these settings may refuse clients, for its present weights."""
    # After the substitute, the kernel is one that ignores the flag.
    may_fall_back = FALLBACK in service.flags and entry.service.scheduler != SH_SUBSTITUTE
    return service.scheduler in HASHING and not may_fall_back and _has_weight_zero(entry)


def _has_weight_zero(entry: ServiceEntry) -> bool:
    return not all(server.weight for server in entry.destinations.values())

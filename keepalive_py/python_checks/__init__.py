"""Health checks that are Python functions, which run in worker processes.

A user's function needs only `Target` and `Result`. The rest of this package is not a stable API.

    async def is_primary(target: Target) -> bool | Result: ...

| where | files | job |
|---|---|---|
| daemon | `vetting` | accounts, script security, option files and libraries, when a configuration is read |
| daemon | `component`, `workers`, `sharing` | decide which workers there are |
| daemon | `supervisor` | controls one worker and its runs |
| both | `messages`, `libraries` | the protocol between daemon and worker; the search path of imports |
| worker | `worker`, `importing`, `calling`, `loop` | the process; imports; one run; the event loop |
| worker | `concurrent_runs`, `forked_runs` | all runs in that loop; or a process for each |
| worker | `clients/` | the functions of MYSQL_CHECK, PGSQL_CHECK, LDAP_CHECK and GRPC_CHECK |

To the engine of health checks, a run is a single operation, `Call`, which this package performs in a worker.
The daemon does not trust a worker, and reads only JSON from it.

A daemon without such checks imports only `component`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

__all__ = ["Result", "Target"]


@dataclass(frozen=True, slots=True)
class Target:
    """The argument of a check: the IP address and port of its server, and the options of its block."""

    address: str
    port: int
    options: Mapping[str, str] = field(default_factory=dict, repr=False)

    @property
    def endpoint(self) -> str:
        """`ADDRESS:PORT` as in a URL, with brackets for IPv6."""
        return f"[{self.address}]:{self.port}" if ":" in self.address else f"{self.address}:{self.port}"


@dataclass(frozen=True, slots=True)
class Result:
    """The result of a check that has more to say than True or False.

    `weight` replaces the configured weight of a server that has passed.
    """

    passed: bool
    reason: str = ""
    weight: int | None = None

"""Settings of a kernel with the FULLNAT patches that contradict the configuration, as problems."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from keepalive_py.component import Component
from keepalive_py.config.blocks.toa import Toa
from keepalive_py.config.model import Config
from keepalive_py.config.pool_change import PoolChange
from keepalive_py.dataplane.fullnat.snat import SnatDataplane
from keepalive_py.dataplane.fullnat.source_hash import predict_source_hash_problems, source_hash_problems
from keepalive_py.dataplane.fullnat.sysctl import dotted, read_sysctl
from keepalive_py.dataplane.fwmark import FwmarkDataplane
from keepalive_py.dataplane.interface import Dataplane
from keepalive_py.net import Protocol
from keepalive_py.plan.desired import slots
from keepalive_py.plan.table import ServiceKey, Table
from keepalive_py.problem import Problem, Severity, merged
from keepalive_py.system import log

__all__ = ["SENDS_TOA", "PatchedKernel", "forwarder_of", "is_patched", "toa_switched_off"]

NAME: Final = "the FULLNAT kernel"
SENDS_TOA: Final = "net/ipv4/vs/fullnat_toa_entry"
DROPS_UDP: Final = "net/ipv4/vs/defence_udp_drop"


def forwarder_of(dataplane: Dataplane) -> str:
    """Return the name of what forwards the packets: the dataplane's name, or NAME for a patched kernel.

    Callers need the distinction because such a kernel's FULLNAT uses neither conntrack nor eBPF.
    """
    # `FwmarkDataplane` only wraps another one. `in_kernel` says that the kernel does FULLNAT by itself.
    inner = dataplane.inner if isinstance(dataplane, FwmarkDataplane) else dataplane
    return NAME if isinstance(inner, SnatDataplane) and inner.in_kernel else dataplane.name


def is_patched(dataplane: Dataplane) -> bool:
    return forwarder_of(dataplane) == NAME


def toa_switched_off(where: str = "") -> Problem:
    what = "the servers do not get the client's address"
    name = dotted(SENDS_TOA)
    return Problem("toa_not_inserted", what, where, f"{name}=0", f"sysctl -w {name}=1")


class PatchedKernel(Component):
    """The component that reports these settings.

    It is idle on other kernels, and reads a setting only if the configuration needs it. `table` returns the
    services that the kernel has."""

    name = "patched kernel"

    def __init__(self, dataplane: Dataplane, table: Callable[[], Table] = dict) -> None:
        self._is_patched = is_patched(dataplane)
        self._table = table
        self._config = Config()
        self._suspects: list[tuple[str, str, Problem]] = []  # a setting, its harmful value, and the harm

    async def configure(self, config: Config) -> None:
        if not self._is_patched:
            return
        self._config = config
        dropped = merged(map(_udp_dropped, _udp_beside_tcp(config)))
        self._suspects = [(DROPS_UDP, "1", problem) for problem in dropped]
        if any(isinstance(block, Toa) and block.insert for block in config.extensions.get("toa", ())):
            self._suspects.append((SENDS_TOA, "0", toa_switched_off()))
        for problem in self.problems():
            log.condition(problem.kind, f"Problem: {problem}; remedy: {problem.remedy}")

    async def follow_pools(self, change: PoolChange) -> None:
        if self._is_patched:
            self._config = change.config

    def substitutions(self, config: Config) -> Iterable[Problem]:
        return predict_source_hash_problems(config) if self._is_patched else ()

    def problems(self) -> Iterator[Problem]:
        for setting, value, problem in self._suspects:
            with contextlib.suppress(OSError):
                if read_sysctl(setting) == value:
                    yield problem
        yield from merged(source_hash_problems(self._config, self._table()))


def _udp_beside_tcp(config: Config) -> list[ServiceKey]:
    keys = [slot.service.key for vs in config.virtual_servers for slot in slots(vs, config)]
    tcp = {key.endpoint.address for key in keys if key.endpoint and key.protocol is Protocol.TCP}
    return [
        key for key in keys if key.endpoint and key.protocol is Protocol.UDP and key.endpoint.address in tcp
    ]


def _udp_dropped(key: ServiceKey) -> Problem:
    what = "the kernel drops UDP to an address that has a TCP service"
    name = dotted(DROPS_UDP)
    return Problem("udp_dropped", what, str(key), f"{name}=1", f"sysctl -w {name}=0", Severity.CRITICAL)

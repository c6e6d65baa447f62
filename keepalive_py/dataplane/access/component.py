"""Keeps the access lists in the kernel, as a part of the daemon. The work is done in a thread."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, Final, TypeVar

from keepalive_py.component import Component
from keepalive_py.config.model import Config, VirtualServer
from keepalive_py.dataplane import DPVS, IPVS, NFTABLES
from keepalive_py.dataplane.access import rules
from keepalive_py.dataplane.access.connections import BarredConnections
from keepalive_py.dataplane.access.policy import Policies
from keepalive_py.dataplane.access.table import TABLE, AccessTables
from keepalive_py.dataplane.fullnat.sysctl import read_sysctl
from keepalive_py.dataplane.writer import TableWriter
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.codecs.nft_objects import Objects
from keepalive_py.kernel.namespaces import run_in
from keepalive_py.kernel.nft_table import has_table
from keepalive_py.plan.desired import slots
from keepalive_py.plan.fwmarks import FwmarkAllocation
from keepalive_py.plan.table import ServiceKey
from keepalive_py.problem import Problem, Severity, merged
from keepalive_py.system import log
from keepalive_py.system.switch_interval import short_switch_interval
from keepalive_py.system.tasks import cancel_and_wait

T = TypeVar("T")

CHECK_INTERVAL: Final = 0.5  # s between two looks for changes by other programs
RETRY_INTERVAL: Final = 5.0  # s after the kernel has refused the lists
SLOPPY_TCP: Final = "net/ipv4/vs/sloppy_tcp"  # with it, any segment opens a connection in IPVS
NOT_IN_DPVS: Final = "the daemon cannot give access lists to DPVS"


class AccessLists(Component):
    """The component. `marks` returns the firewall marks of groups."""

    name = "access lists"

    def __init__(self, writer: TableWriter, marks: Callable[[], FwmarkAllocation]) -> None:
        self._writer, self._marks, self._dataplane = writer, marks, writer.dataplane.name
        writer.withheld = self._withheld
        self._policies = Policies(Config())
        self._clients: rules.ClientSets | None = None
        self._lists = Objects()
        self._barred: BarredConnections | None = None
        self._every_packet = True  # is looked up, not only those that can open a connection
        self._ipvs_timeout: int | None = None
        self._tables: AccessTables | None = None
        self._lock = threading.Lock()  # a thread goes on when its caller is cancelled
        self._task: asyncio.Task[None] | None = None
        self._error = NOT_IN_DPVS if self._dataplane == DPVS else ""  # why no list is in force
        self._unserved: list[tuple[Config, VirtualServer]] = []
        self._problems: list[Problem] = []
        self._refused: dict[str, int] = {}

    async def prepare(self, config: Config) -> None:
        """Put the lists in force before their services exist. Services that leave stay closed meanwhile."""
        await self._end_task()
        self._policies = await asyncio.to_thread(Policies, config)
        await self._update(self._write, is_changing=True)

    async def configure(self, config: Config) -> None:
        await self._end_task()
        await self._update(self._write)
        if self._policies.guarded and self._dataplane in (IPVS, NFTABLES):
            self._task = asyncio.get_running_loop().create_task(self._keep(), name=self.name)

    async def close(self, *, keep_table: bool) -> None:
        await self._end_task()
        if (tables := self._tables) is not None:
            self._tables = None
            with contextlib.closing(tables):
                if not keep_table:
                    await self._in_thread(lambda: tables.write(Objects()))

    async def refresh(self) -> None:
        if (tables := self._tables) is not None and not self._lock.locked():
            with contextlib.suppress(KeepaliveError, OSError):
                self._refused = {str(key): n for key, n in (await self._in_thread(tables.refused)).items()}

    def status(self) -> Mapping[str, Any]:
        """Return the refused packets of each service that has a list."""
        return self._refused

    def problems(self) -> list[Problem]:
        return self._problems

    def _withheld(self) -> Collection[ServiceKey]:
        marks = self._marks()
        return {slot.service.key for config, vs in self._unserved for slot in slots(vs, config, marks)}

    async def _end_task(self) -> None:
        task, self._task = self._task, None
        await cancel_and_wait([task] if task else [])

    async def _in_thread(self, work: Callable[[], T]) -> T:
        def locked() -> T:
            with self._lock:
                return work()

        with short_switch_interval():
            return await asyncio.to_thread(locked)

    async def _keep(self) -> None:
        while True:
            with log.guard(self.name):
                if self._error or self._tables is None:
                    await asyncio.sleep(RETRY_INTERVAL)
                    await self._update(self._write)
                else:
                    if self._dataplane == IPVS and self._every_packet:
                        self._ipvs_timeout = (await self._writer.dataplane.timeouts()).tcp
                    await self._update(self._repair)
            await asyncio.sleep(CHECK_INTERVAL)

    async def _update(self, work: Callable[[bool], None], *, is_changing: bool = False) -> None:
        error = self._error
        if self._dataplane in (IPVS, NFTABLES) and (self._tables or self._policies.config.virtual_servers):
            try:
                await self._in_thread(lambda: work(is_changing))
                error = ""
            except Exception as cause:  # whatever it is, the services must not be served without their lists
                error = str(cause) or repr(cause)
        if work == self._repair and error == self._error:
            return
        self._error, config, before = error, self._policies.config, self._unserved
        unserved = [(config, vs) for vs, policy in self._policies.guarded if error or policy.fault]
        # Until the table has followed, it has the services of the former configuration.
        self._unserved = [*before, *unserved] if is_changing else unserved
        if before or unserved:
            self._writer.mark_all_dirty()
        problems = merged(self._find_problems())
        for problem in problems:
            if problem not in self._problems:
                log.warning(f"{problem}: {problem.remedy}")
        self._problems = problems

    def _repair(self, is_changing: bool) -> None:
        assert self._tables is not None
        self._tables.repair()
        if (every_packet := self._needs_every_packet()) != self._every_packet:
            self._every_packet = every_packet
            self._write_lists()

    def _needs_every_packet(self) -> bool:
        """Without an owner, a flush can let barred clients in at any time."""
        barred = self._barred
        if barred is None or self._tables is None or not self._tables.is_owned:
            return True

        def look() -> bool:
            if self._dataplane == IPVS and read_sysctl(SLOPPY_TCP) not in ("0", ""):
                return True
            barred.search(self._ipvs_timeout)
            return barred.may_exist

        try:
            return run_in(self._policies.config.global_defs.net_namespace_ipvs, look)
        except (KeepaliveError, OSError):
            return True

    def _write(self, is_changing: bool) -> None:
        config, guarded, in_ipvs = self._policies.config, self._policies.guarded, self._dataplane == IPVS
        if self._tables is None:
            namespace = config.global_defs.net_namespace_ipvs
            if not guarded and not has_table(TABLE, namespace):
                return
            self._tables = AccessTables(namespace)
        policies = self._policies.by_service(in_ipvs=in_ipvs)
        for key in self._tables.services() if is_changing else ():
            policies.setdefault(key, rules.CLOSED)
        self._clients = rules.ClientSets(config, self._clients)
        lists = rules.table(policies, self._clients)
        if lists != self._lists or self._error:
            self._lists, self._every_packet = lists, True
            self._barred = BarredConnections(policies, self._clients)
        self._write_lists()

    def _write_lists(self) -> None:
        assert self._tables is not None
        entrances = rules.entrances(
            in_ipvs=self._dataplane == IPVS,
            has_syn_proxy=any(vs.syn_proxy for vs, _ in self._policies.guarded),
            every_packet=self._every_packet,
        )
        self._tables.write(rules.hooked(self._lists, entrances))

    def _find_problems(self) -> Iterator[Problem]:
        what = "the service is not served, because its access list cannot be installed"
        for vs, policy in self._policies.guarded:
            if cause := policy.fault or self._error:
                where = str(next(slots(vs, self._policies.config)).service.key)
                remedy = "correct the list" if policy.fault else "mend that, or take the list off the service"
                yield Problem("access_list_missing", what, where, cause, remedy, Severity.CRITICAL)
        if self._policies.guarded and self._tables and not self._error and not self._tables.is_owned:
            what, evidence = "a firewall reload lifts the access lists for a moment", "tables have no owners"
            yield Problem("access_list_unprotected", what, "", evidence, "use Linux 5.13 or newer")

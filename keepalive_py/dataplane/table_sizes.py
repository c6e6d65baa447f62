"""The sizes of the kernel's tables of connections: enlarged for `expected_sessions`, and watched.

Connection tracking has one hash table and one limit for all network namespaces, and only the first namespace
may change them. IPVS gets its hash table when its module is loaded.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from keepalive_py.component import Component
from keepalive_py.config.model import Config
from keepalive_py.dataplane.capacity import growth
from keepalive_py.dataplane.fullnat.patched_kernel import NAME as PATCHED
from keepalive_py.dataplane.fullnat.sysctl import dotted, read_sysctl
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.namespaces import run_in, thread_net
from keepalive_py.net import IPVS, NFTABLES
from keepalive_py.problem import Problem
from keepalive_py.sessions import kernel as sessions
from keepalive_py.system.conditions import Condition

CHECK_INTERVAL: Final = 30.0  # s
LIMIT: Final = "net/netfilter/nf_conntrack_max"
BUCKETS: Final = "net/netfilter/nf_conntrack_buckets"
GROWTH_FACTOR: Final = "net/ipv4/vs/conn_lfactor"
ESTIMATION: Final = "net/ipv4/vs/run_estimation"
TABLE_BITS: Final = Path("/sys/module/ip_vs/parameters/conn_tab_bits")
MAX_LOAD: Final = 2  # sessions for each bucket


@dataclass(frozen=True, slots=True)
class Sizes:
    """The use and the size of the table of IPVS, and of conntrack's. 0: the kernel has no such table."""

    ipvs_sessions: int = 0  # also 0 if they were not counted, because they certainly fit
    ipvs_buckets: int = 0
    # Of conntrack: its entries, their maximum, and the size of its hash table.
    tracked: int = 0
    limit: int = 0
    buckets: int = 0


def find_problems(sizes: Sizes, expected: int, forwarder: str = IPVS) -> Iterator[Problem]:
    yield from _ipvs_problems(sizes, expected, forwarder)
    yield from _conntrack_problems(sizes, expected)


def _ipvs_problems(sizes: Sizes, expected: int, forwarder: str) -> Iterator[Problem]:
    count = max(expected, sizes.ipvs_sessions)
    if sizes.ipvs_buckets and count > MAX_LOAD * sizes.ipvs_buckets:
        bits = max(20, (count - 1).bit_length())
        change = (
            f"build the kernel with CONFIG_IP_VS_TAB_BITS={bits}"
            if forwarder == PATCHED
            else f"put `options ip_vs conn_tab_bits={bits}` into /etc/modprobe.d/ip_vs.conf, or"
            f" ip_vs.conn_tab_bits={bits} on the kernel's command line"
        )
        yield Problem(
            "ipvs_table_small",
            "the hash table of IPVS is too small, which slows down every packet",
            evidence=f"{sizes.ipvs_buckets} buckets for {count} sessions",
            remedy=f"{change}; then drain the node and reboot it",
        )


def _conntrack_problems(sizes: Sizes, expected: int) -> Iterator[Problem]:
    count = max(expected, sizes.tracked)
    if sizes.limit and (sizes.limit < expected or count > MAX_LOAD * sizes.buckets):
        size = growth.size_for_sessions(count)
        settings = f"{dotted(LIMIT)}={size.limit} {dotted(BUCKETS)}={size.buckets}"
        keyword = "set `expected_sessions` in global_defs, or " if expected < count else ""
        remedy = f"{keyword}run `sysctl -w {settings}` on the host"
        if sizes.tracked > growth.MAX_REHASHED_ENTRIES:
            remedy = f"drain the node, because new buckets stop all packets for a moment; then {remedy}"
        yield Problem(
            "conntrack_table_small",
            "connection tracking is too small",
            evidence=f"{sizes.buckets} buckets and at most {sizes.limit} entries for {count} sessions",
            remedy=remedy,
        )


def read_sizes(*, in_ipvs: bool) -> Sizes:
    """Blocks. Raises KeepaliveError, OSError."""
    count = 0
    buckets = 0
    if in_ipvs:
        buckets = _most_ipvs_buckets()
        # Two lines of headings precede the totals, which begin with all connections so far, in hex.
        totals = (thread_net() / "ip_vs_stats").read_text().splitlines()[2]
        total = int(totals.split()[0], 16)
        # Counting the open sessions means reading all servers. Skip that if even the total since the start
        # would fit into the table.
        if total > MAX_LOAD * buckets:
            count = sessions.services().connections.total()
    return Sizes(count, buckets, *sessions.conntrack_entries(), int(read_sysctl(BUCKETS) or 0))


def _most_ipvs_buckets() -> int:
    """Return the largest number of buckets that the hash table of IPVS can have, or 0 if that is unknown.

    From Linux 7.1 the table grows with its connections, up to the module's parameter, so its present size
    says nothing. Such a kernel is recognized by GROWTH_FACTOR. On older kernels the size is fixed.
    """
    if read_sysctl(GROWTH_FACTOR):
        try:
            return 1 << int(TABLE_BITS.read_text())
        # A container may lack /sys.
        except FileNotFoundError:
            return 0
    with (thread_net() / "ip_vs").open() as lines:
        size = re.search(r"size=(\d+)", lines.readline())
    return int(size[1]) if size else 0


def find_stopped_counters() -> Iterator[Problem]:
    """Blocks. Raises OSError."""
    if read_sysctl(ESTIMATION) == "0":
        yield Problem(
            "ipvs_counters_stopped",
            "IPVS does not update its counters, so metrics stand still and a drained address looks quiet",
            evidence=f"{dotted(ESTIMATION)}=0",
            remedy=f"sysctl -w {dotted(ESTIMATION)}=1",
        )


class TableSizes(Component):
    """The component that enlarges the tables, and reports those that are too small.

    `dataplane` is the name of the dataplane, or PATCHED for a kernel with the FULLNAT patches.
    """

    name = "table sizes"

    def __init__(self, dataplane: str) -> None:
        self._dataplane = dataplane
        self._condition = Condition()  # repeats `_check`, and holds the problems that it returns

    async def configure(self, config: Config) -> None:
        what = "cannot read the sizes of the connection tables"
        check = partial(self._check, config)
        failure = Problem("diagnosis_failed", what)
        if self._dataplane not in (IPVS, NFTABLES, PATCHED) or not config.virtual_servers:
            await self._condition.end()
        elif config.global_defs.expected_sessions:
            # `keep` waits for the first check, which enlarges the table. `start` below does not wait.
            await self._condition.keep(check, failure, every=CHECK_INTERVAL)
        else:
            await self._condition.pause()  # ends the previous checks, and keeps their problems
            # Check at once only if there are problems, because the reload may have fixed them.
            self._condition.start(check, failure, every=CHECK_INTERVAL, is_due=bool(self._condition.problems))

    async def close(self, *, keep_table: bool) -> None:
        await self._condition.end()

    async def _check(self, config: Config) -> list[Problem]:
        expected = config.global_defs.expected_sessions
        in_ipvs = self._dataplane != NFTABLES
        # The nftables dataplane needs conntrack. So does FULLNAT with IPVS, unless the kernel is patched.
        uses_conntrack = not in_ipvs or any(vs.local_address_group for vs in config.virtual_servers)
        uses_conntrack &= self._dataplane != PATCHED

        def check() -> list[Problem]:
            if expected and uses_conntrack:
                # This fails in a container, for example. The table is then reported as too small below.
                with contextlib.suppress(KeepaliveError, OSError):
                    growth.enlarge(growth.size_for_sessions(expected))
            sizes = read_sizes(in_ipvs=in_ipvs)
            if not uses_conntrack:
                sizes = Sizes(sizes.ipvs_sessions, sizes.ipvs_buckets)
            problems = list(find_problems(sizes, expected, self._dataplane))
            if in_ipvs:
                problems += find_stopped_counters()
            return problems

        return await asyncio.to_thread(run_in, config.global_defs.net_namespace_ipvs, check)

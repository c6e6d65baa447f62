"""Keeps the access lists in the kernel, as a part of the daemon. The work is done in a thread.

An access list allows or denies client addresses. `Policies` says which lists each service has, `rules` builds
an nftables table from that, and `AccessTables` writes it. The table of services, such as that of IPVS, is a
different one, which belongs to the `TableWriter`.

A service with a list is called *guarded*. If its list cannot be installed, the service gets no servers
(`withheld`), so that no denied client is served.

`prepare` writes the lists before the services of a new configuration exist, and `configure` writes them again
once the old services are gone. A guarded service that is no longer configured, but still in the kernel, is
*lingering*: its rules deny every client. Between reloads the `TableReconciler` repairs the tables, and
`_maintain` retries failed writes and decides whether the rules must still look up every packet.

Where possible the nftables table has an *owned copy*, which belongs to our netlink socket and so survives a
flush of the ruleset. "The tables" are the original and that copy.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, Final, TypeVar

from keepalive_py.component import Component
from keepalive_py.config.model import Config, VirtualServer
from keepalive_py.dataplane.access import rules
from keepalive_py.dataplane.access.connections import DeniedConnections
from keepalive_py.dataplane.access.policy import OPEN, Policies
from keepalive_py.dataplane.access.table import AccessTables, existing, guarded_services
from keepalive_py.dataplane.capabilities import ACCESS_LISTS, Capabilities
from keepalive_py.dataplane.fullnat.sysctl import read_sysctl
from keepalive_py.dataplane.fwmark import snat_layer
from keepalive_py.dataplane.nftables.dataplane import NftablesDataplane
from keepalive_py.dataplane.table_reconciler import TableReconciler
from keepalive_py.dataplane.writer import TableWriter
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.codecs.nft_objects import Objects
from keepalive_py.kernel.namespaces import run_in
from keepalive_py.kernel.nft_table import has_table
from keepalive_py.kernel_resources import ACCESS_TABLE
from keepalive_py.net import IPVS
from keepalive_py.plan.desired import slots
from keepalive_py.plan.fwmarks import FwmarkAllocation
from keepalive_py.plan.table import ServiceKey
from keepalive_py.problem import Problem, Severity
from keepalive_py.system.conditions import Condition, next_pause
from keepalive_py.system.switch_interval import short_switch_interval

T = TypeVar("T")

CHECK_INTERVAL: Final = 0.5  # s between two searches for connections of denied clients
SLOPPY_TCP: Final = "net/ipv4/vs/sloppy_tcp"  # with it, any segment opens a connection in IPVS
UNKNOWN: Final = Problem(
    "access_list_unprotected", "the state of the access lists is unknown", remedy="see the log"
)


class _LookupMode:
    """Which packets the rules look up in the lists.

    While a denied client may have an open connection, that is every packet. Afterwards it is only the packets
    that can open a connection.
    """

    def __init__(self, *, in_ipvs: bool) -> None:
        self.every_packet = True
        self.ipvs_timeout: int | None = None  # of TCP, in s; with None, the search reads conntrack, not IPVS
        self._in_ipvs = in_ipvs
        self._denied: DeniedConnections | None = None

    def restart(self, denied: DeniedConnections) -> None:
        self.every_packet = True
        self._denied = denied

    def may_have_denied_connections(self, namespace: str | None) -> bool:
        """Search the kernel's connections for denied clients. Return True if in doubt."""
        denied = self._denied
        if denied is None:
            return True

        def search() -> bool:
            if self._in_ipvs and read_sysctl(SLOPPY_TCP) not in ("0", ""):
                return True
            denied.search(self.ipvs_timeout)
            return denied.may_exist

        try:
            return run_in(namespace, search)
        except (KeepaliveError, OSError):
            return True


class AccessLists(Component):
    """The component that writes and repairs the table of the access lists.

    `marks` returns the firewall marks of groups.

    | state | the guarded services | the next `_maintain` |
    |---|---|---|
    | the lists are written | are served | calls `_update_lookup_mode` |
    | `_repair_failed` | are still served | calls `_install_lists` |
    | `_install_error` is set | are withheld | calls `_install_lists`, after a growing pause |
    """

    name = "access lists"

    def __init__(
        self,
        writer: TableWriter,
        marks: Callable[[], FwmarkAllocation],
        capabilities: Capabilities,
        reconciler: TableReconciler,
    ) -> None:
        self._capabilities = capabilities
        self._reconciler = reconciler
        self._service_writer = writer
        self._marks = marks
        self._dataplane = writer.dataplane.name
        # What the configuration asks for: the policies, their sets of clients, and the table without base
        # chains.
        self._policies = Policies(Config())
        self._clients: rules.ClientSets | None = None
        self._lists = Objects()
        self._lookup = _LookupMode(in_ipvs=self._dataplane == IPVS)
        self._tables: AccessTables | None = None  # None until there are lists to write or to remove
        self._has_run = False  # a configuration has been applied
        # A thread keeps running when its caller is cancelled, so the next call has to wait for it.
        self._lock = threading.Lock()
        self._condition = Condition()  # runs `_maintain` in a loop, and shows its problems in the status
        self._retry_pause = 0.0  # of the back-off while the kernel refuses the lists
        self._configured: Collection[ServiceKey] = ()  # all services at the last `_rebuild_lists`
        self._guarded: Collection[ServiceKey] = ()  # those with a list then, and the lingering ones
        self._lingering: set[ServiceKey] = set()  # had a list, and are still there although not configured
        self._repair_failed = False
        self._install_error = ""  # why no list is in force
        # The virtual servers whose lists are not in force, each with its configuration.
        self._withheld: list[tuple[Config, VirtualServer]] = []
        self._refused_packets: dict[str, int] = {}  # by service
        layer = snat_layer(writer.dataplane)  # the dataplane without its wrapper for firewall marks
        if isinstance(layer, NftablesDataplane):
            # Register with the dataplane, so that it restores the lists before it writes their services.
            layer.before_each_change(lambda key: key in self._guarded, self._restore)

    async def prepare(self, config: Config) -> None:
        """Put the lists in force before their services exist.

        Guarded services that the new configuration drops deny all clients until they are removed.
        """
        await self._pause_maintenance()
        self._policies = await asyncio.to_thread(Policies, config)
        await self._install_lists(has_old_services=True)

    async def configure(self, config: Config) -> None:
        await self._pause_maintenance()
        await self._install_lists(has_old_services=False)
        self._has_run = True
        self._condition.set(self._find_problems())
        if (self._policies.guarded or self._lingering) and self._is_possible:
            # Start the loop in the background. The status shows UNKNOWN if `_maintain` raises.
            await self._condition.keep(self._maintain, UNKNOWN, every=self._next_maintenance_in, waits=False)
            self._reconciler.add(ACCESS_TABLE, self._repair_or_wake, self._is_known_intact)

    async def _pause_maintenance(self) -> None:
        self._reconciler.drop(ACCESS_TABLE)
        await self._condition.pause()

    def _is_known_intact(self) -> bool:
        return self._tables is not None and not self._lingering and self._tables.is_known_intact()

    async def _repair_or_wake(self) -> None:
        """Repair the tables; the reconciler calls this.

        After a failure, wake `_maintain`, which writes the lists again or withholds their services.
        """
        try:
            if not self._install_error and not self._repair_failed:
                await self._in_thread(self._repair_tables)
        except Exception:
            self._repair_failed = True
            self._condition.wake()

    async def close(self, *, keep_table: bool) -> None:
        self._reconciler.drop(ACCESS_TABLE)
        await self._condition.end()
        tables = self._tables
        if tables is not None:
            self._tables = None
            with contextlib.closing(tables):
                # With `keep_table` the services outlive the daemon, so their lists must be left intact.
                await self._in_thread(tables.repair if keep_table else lambda: self._remove(tables))

    def _remove(self, tables: AccessTables) -> None:
        """Remove the lists, unless a guarded service is still in the kernel and would be left open."""
        if not self._still_in_kernel(guarded_services(self._namespace)):
            tables.write(Objects())

    async def refresh(self) -> None:
        tables = self._tables
        if tables is not None and not self._lock.locked():
            with contextlib.suppress(KeepaliveError, OSError):
                refused = await self._in_thread(tables.refused)
                self._refused_packets = {str(key): packets for key, packets in refused.items()}

    def status(self) -> Mapping[str, Any]:
        """Return the refused packets of each service that has a list."""
        return self._refused_packets

    async def count_refused(self) -> Mapping[str, int]:
        await self.refresh()
        return self._refused_packets

    def withheld(self) -> Collection[ServiceKey]:
        """Return the services that must get no servers."""
        marks = self._marks()
        return {slot.service.key for config, vs in self._withheld for slot in slots(vs, config, marks)}

    @property
    def _why_impossible(self) -> str:
        """Why this host cannot have access lists, or "".

        `lack_of_forwarder` depends only on what carries the packets, such as DPVS. Unlike `lack`, it is valid
        before `Capabilities` has seen the configuration.
        """
        return self._capabilities.lack_of_forwarder(ACCESS_LISTS) or self._capabilities.lack(ACCESS_LISTS)

    @property
    def _is_possible(self) -> bool:
        # The keys of `needs` are IPVS and nftables. The dataplane in memory gets neither lists nor an error.
        return self._dataplane in ACCESS_LISTS.needs and not self._why_impossible

    @property
    def _namespace(self) -> str | None:
        return self._policies.config.global_defs.net_namespace_ipvs

    def _still_in_kernel(self, keys: set[ServiceKey]) -> set[ServiceKey]:
        return existing(keys, self._service_writer.mirror.present, self._namespace)

    def _unconfigured_guarded(self) -> set[ServiceKey]:
        """Return the services that have a list in the kernel, but are no longer configured."""
        return (guarded_services(self._namespace) | self._lingering).difference(self._configured)

    def _restore(self) -> bool:
        """After a flush or load of the ruleset, restore the lists before the dataplane writes services.

        Return True if the dataplane's transaction must fail when any other transaction comes in between. That
        is needed if the lists have no owned copy: another flush between the two writes would leave a service
        without its list.
        """
        tables = self._tables
        if tables is None or not self._lists.chains or self._install_error:
            return False
        if tables.is_replaced():
            with self._lock:
                self._repair_tables()
        return not tables.is_owned

    async def _in_thread(self, work: Callable[[], T]) -> T:
        def locked() -> T:
            with self._lock:
                return work()

        with short_switch_interval():
            return await asyncio.to_thread(locked)

    def _next_maintenance_in(self) -> float:
        self._retry_pause = next_pause(self._retry_pause) if self._install_error else 0.0
        return self._retry_pause or CHECK_INTERVAL

    async def _maintain(self) -> Iterator[Problem]:
        if self._install_error or self._repair_failed or self._tables is None:
            self._repair_failed = False
            await self._install_lists(has_old_services=False)
            self._reconciler.add(ACCESS_TABLE, self._repair_or_wake, self._is_known_intact)
        else:
            if self._dataplane == IPVS and self._lookup.every_packet:
                self._lookup.ipvs_timeout = (await self._service_writer.dataplane.timeouts()).tcp
            error = await self._attempt(self._update_lookup_mode)
            if error != self._install_error:
                self._update_withheld(error, has_old_services=False)
        return self._find_problems()

    async def _install_lists(self, *, has_old_services: bool) -> None:
        error = await self._attempt(lambda: self._rebuild_lists(has_old_services))
        self._update_withheld(error, has_old_services=has_old_services)

    async def _attempt(self, work: Callable[[], None]) -> str:
        """Run `work` in a thread if this host can have lists. Return why no list is in force, or ""."""
        error = self._why_impossible
        if self._is_possible and (self._tables or self._policies.config.virtual_servers):
            try:
                await self._in_thread(work)
            except Exception as cause:  # whatever it is, the services must not be served without their lists
                error = str(cause) or repr(cause)
        return error

    def _update_withheld(self, error: str, *, has_old_services: bool) -> None:
        """Record `error`. Withhold all guarded services if it is set, and else those with a faulty list."""
        self._install_error = error
        config = self._policies.config
        before = self._withheld
        withheld = [(config, vs) for vs, policy in self._policies.guarded if error or policy.fault]
        # During a reload the table still has the former configuration's services, so those stay withheld too.
        self._withheld = [*before, *withheld] if has_old_services else withheld
        if before or withheld:
            self._service_writer.mark_all_dirty()  # so that the writer applies the new `withheld`

    def _repair_tables(self) -> None:
        """Undo foreign changes. The lists are built anew first if the lingering services have changed."""
        if self._tables is not None and (self._lingering or self._tables.may_differ()):
            if self._still_in_kernel(self._unconfigured_guarded()) != self._lingering:
                self._rebuild_lists(has_old_services=False)
            self._tables.repair()

    def _update_lookup_mode(self) -> None:
        """Switch the rules between looking up every packet, and only those that can open a connection."""
        # Without an owned copy, a flush of the ruleset can let denied clients in at any time.
        has_owned_copy = self._tables is not None and self._tables.is_owned
        every_packet = not has_owned_copy or self._lookup.may_have_denied_connections(self._namespace)
        if every_packet != self._lookup.every_packet:
            self._lookup.every_packet = every_packet
            self._write_lists()

    def _rebuild_lists(self, has_old_services: bool) -> None:
        """Build the lists for the current policies, and write them.

        `has_old_services` is true in `prepare`, before the table of services has been updated.
        """
        # Read the attribute once, because a reload may replace it while this thread works.
        source = self._policies
        if self._tables is None:
            if not source.guarded and not has_table(ACCESS_TABLE, self._namespace):
                return
            self._tables = AccessTables(self._namespace, self._reconciler.watch, had_no_lists=self._has_run)
        policies = source.by_service(in_ipvs=self._dataplane == IPVS)
        self._configured = policies
        unconfigured = self._unconfigured_guarded()
        # During a reload all dropped services count as lingering, because they have yet to be removed.
        self._lingering = unconfigured if has_old_services else self._still_in_kernel(unconfigured)
        policies = policies | dict.fromkeys(self._lingering, rules.CLOSED)
        self._guarded = {key for key, policy in policies.items() if policy != OPEN}
        self._clients = rules.ClientSets(source.config, self._clients)
        lists = rules.table(policies, self._clients)
        # Clients that are denied now may have connected under the old lists, or while none was in force.
        if lists != self._lists or self._install_error:
            self._lists = lists
            self._lookup.restart(DeniedConnections(policies, self._clients))
        self._write_lists()

    def _write_lists(self) -> None:
        assert self._tables is not None
        base_chains = rules.base_chains(
            in_ipvs=self._dataplane == IPVS,
            has_syn_proxy=any(vs.syn_proxy for vs, _ in self._policies.guarded),
            every_packet=self._lookup.every_packet,
        )
        may_own = not self._policies.config.global_defs.nftables_unowned
        self._tables.write(rules.with_base_chains(self._lists, base_chains), may_own=may_own)

    def _find_problems(self) -> Iterator[Problem]:
        what = "the service is not served, because its access list cannot be installed"
        for vs, policy in self._policies.guarded:
            if cause := policy.fault or self._install_error:
                where = str(next(slots(vs, self._policies.config)).service.key)
                if policy.fault:
                    remedy = "correct the list"
                else:
                    remedy = "fix the cause and reload, or take the list off the service"
                yield Problem("access_list_missing", what, where, cause, remedy, Severity.CRITICAL)
        if self._dataplane == IPVS:
            what = "the service is closed: it had an access list, and is no longer configured"
            remedy = "delete it, or configure it"
            for key in sorted(map(str, self._lingering)):
                yield Problem("access_list_left", what, key, "the kernel still has it", remedy)
        is_exposed = self._dataplane == IPVS and self._tables and not self._tables.is_owned
        if self._policies.guarded and is_exposed and not self._install_error:
            what = "a firewall reload lifts the access lists for a moment"
            evidence = "tables have no owners"
            remedy = "use Linux 5.13 or newer, without nftables_unowned"
            yield Problem("access_list_unprotected", what, "", evidence, remedy)

"""The observer's source on Linux: an nf_tables table, sockets, and conntrack.

With `observe_clients`, the observer judges real servers by the TCP handshakes of their clients. This file
writes the table that counts the handshakes, and reads the counts. The observer calls `keep` first, and again
every second; it can then call the other methods until `close`.

- A `ForwardingMode` is a forwarding method with its address families and tunnel. Each mode has its own sets,
  such as `waiting_nat4` and `completed_nat4`. `rules` builds and lists them.
- A `Target` is an address and port to which clients are sent: a mode, and a key in the sets of that mode.
- `Members` is the index of the observed servers. A change of servers gives a new index.

With `redispatch`, the rules drop a server's refusals of connections, unless the server is *released*. They do
so only while they see the daemon's *heartbeat*, a datagram on loopback.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Collection, Iterator
from functools import partial
from typing import Final, NamedTuple

from keepalive_py.config.model import Config, Forwarding, RealServer, VirtualServer
from keepalive_py.dataplane import flows
from keepalive_py.dataplane.table_reconciler import ManagedTable, TableReconciler
from keepalive_py.errors import KeepaliveError
from keepalive_py.health.verdict import Verdict
from keepalive_py.kernel.codecs.nft_frame import KINDS
from keepalive_py.kernel.codecs.nft_objects import Objects
from keepalive_py.kernel.heartbeat import Heartbeat
from keepalive_py.kernel.namespaces import run_in
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.kernel_resources import CLIENTS_TABLE, DISCARD_PORT
from keepalive_py.net import IPVS, KERNEL_DATAPLANES, Endpoint, Protocol
from keepalive_py.observer import hurry, rules, waiting_clients
from keepalive_py.observer.local_probes import LocalProbes
from keepalive_py.observer.relay import Relay
from keepalive_py.observer.sockets import Sockets
from keepalive_py.observer.source import Counts, Reading
from keepalive_py.observer.targets import ForwardingMode, Members, Target, exempt_services
from keepalive_py.observer.totals import MAX_KEYS, service_keys
from keepalive_py.observer.waiting_clients import Handshake
from keepalive_py.plan.table import ServiceKey
from keepalive_py.probing.own_drops import is_conntrack_full
from keepalive_py.system import registry
from keepalive_py.system.pacing import Budget, Pace
from keepalive_py.system.switch_interval import short_switch_interval
from keepalive_py.system.tasks import cancel_and_wait

POLL_INTERVAL: Final = 0.05  # s
MAX_POLL_INTERVAL: Final = 0.25  # s
# The polls have their own budget of processor time, because clients wait for them.
POLLING: Final = Budget(share=0.02)  # of one processor
LOCAL_WAITS: Final = Budget(share=0.01)


class RuleInputs(NamedTuple):
    """The inputs of the table's rules. While they stay equal, only the sets of servers have to change."""

    modes: set[ForwardingMode]
    observed: list[ServiceKey]
    options: rules.Options
    exempt: list[ServiceKey]  # services without `redispatch` that share a server with one that has it


class KernelSource(Sockets):
    """Observes handshakes by nftables rules. It is a `Source`.

    `reschedule` makes IPVS choose another server for a repeated SYN whose server has weight 0, and returns
    whether that is in force.
    """

    def __init__(
        self, dataplane: str, relay: Relay, reconciler: TableReconciler, reschedule: Callable[[float], bool]
    ) -> None:
        super().__init__(relay)
        self._dataplane = dataplane
        self._reconciler = reconciler
        self._reschedule = reschedule
        self._config = Config()
        self._members = Members()
        # The table's content is built in two stages. `_base` follows the members, and releases no server.
        self._base = Objects()
        self._rule_inputs: RuleInputs | None = None
        self._observed: list[ServiceKey] = []
        # `_wanted` is `_base` with the `_released` servers. If those are None, it has to be built again.
        self._wanted = Objects()
        self._released: Collection[tuple[ForwardingMode, bytes]] | None = None
        # A table that is already in the kernel is replaced, and not adopted. Changes by other programs are
        # repaired at least `every` second. `_table.kernel` is its socket, and None before the first write.
        self._table = ManagedTable(reconciler, CLIENTS_TABLE, adopts=False, every=1)
        # A second socket for the same table. The polls use it directly in the event loop, because each
        # request takes only microseconds.
        self._reader: NamedTable | None = None
        self._heartbeat: Heartbeat | None = None
        self._heartbeat_mark = 0
        self._poll_pace = Pace(
            POLLING, share=POLLING.share, interval=POLL_INTERVAL, max_pause=MAX_POLL_INTERVAL
        )
        self._heartbeat_sent_at = 0.0
        self._resets = hurry.Resets()
        self._hurrying: set[asyncio.Task[None]] = set()
        # These are yet to be written into the table.
        self._abandoned: list[Handshake] = []
        self._awaited: set[Handshake] = set()
        self._local_probes = LocalProbes()
        self._local_waits_pace = Pace(LOCAL_WAITS, share=LOCAL_WAITS.share, interval=POLL_INTERVAL)

    async def keep(
        self, config: Config, members: Members, released: Collection[tuple[ForwardingMode, bytes]]
    ) -> None:
        """Bring the table and the heartbeat up to date."""
        if self._dataplane not in KERNEL_DATAPLANES:
            raise KeepaliveError(f"the kernel does not see the packets of the dataplane {self._dataplane}")
        self._namespace = config.global_defs.net_namespace_ipvs
        self._config = config
        if members is not self._members:
            await self._rebuild_base(config, members)
        if released != self._released:
            self._wanted = rules.with_released(self._base, released)
            self._released = released
        await self._table.write(self._wanted, self._namespace)
        if self._reader is None and self._table.kernel is not None:
            self._reader = NamedTable(CLIENTS_TABLE, self._namespace)
            # The codec is shared, because it knows the suffix that the sets get after a flush of the ruleset.
            self._reader.codec = self._table.kernel.codec
        # The heartbeat is replaced only after the write. The old rules need the old heartbeat until then, and
        # the write can take seconds.
        await self._update_heartbeat(config, members)
        if self._abandoned:
            abandon = partial(waiting_clients.abandon, self._abandoned, self._awaited)
            self._abandoned = []
            self._awaited = set()
            await self._table.use(abandon)
        await self._local_probes.close_if_idle()

    async def _rebuild_base(self, config: Config, members: Members) -> None:
        virtual_servers = [service.vs for service in members.services]
        with short_switch_interval():
            if members.services is not self._members.services:  # otherwise only pools have changed
                self._observed = await asyncio.to_thread(
                    lambda: [key for vs in virtual_servers for key in service_keys(vs, config)]
                )
            self._base, self._rule_inputs = await asyncio.to_thread(
                self._build_base, config, virtual_servers, members.by_mode
            )
        self._members = members
        self._released = None

    async def _update_heartbeat(self, config: Config, members: Members) -> None:
        """Open or close the heartbeat, and raise KeepaliveError if it does not reach the rules."""
        mark = 1 << config.global_defs.mark_bit
        redispatches = any(service.vs.redispatch for service in members.services)
        if self._heartbeat is not None and (mark != self._heartbeat_mark or not redispatches):
            self._heartbeat.close()
            self._heartbeat = None
        if not redispatches:
            return
        self._heartbeat_mark = mark
        self._heartbeat = self._heartbeat or Heartbeat(mark, DISCARD_PORT, self._namespace)
        # `_heartbeat_arrives` may repair this table, which must not delay the repair of the services.
        if self._reconciler.is_restoring_services:
            return
        is_heard = await self._table.use(partial(_heartbeat_arrives, self._heartbeat))
        # A full conntrack table also drops the heartbeat, and is reported elsewhere.
        if not (is_heard or is_conntrack_full() or registry.current().overload.is_table_full):
            raise KeepaliveError("redispatch needs UDP to 127.0.0.1, which is down or filtered")

    def _build_base(
        self, config: Config, virtual_servers: list[VirtualServer], servers: rules.Names
    ) -> tuple[Objects, RuleInputs]:
        """Return the new `_base` and its inputs. The rules of the present one are reused if they fit."""

        def are_fullnat() -> Iterator[bool]:
            return (rs.forwarding is Forwarding.FNAT for vs in virtual_servers for rs in vs.real_servers)

        has_fullnat = any(are_fullnat())
        options = rules.Options(
            in_ipvs=self._dataplane == IPVS,
            has_fullnat=has_fullnat,
            is_tracked=self._dataplane != IPVS or (has_fullnat and all(are_fullnat())),
            has_syn_proxy=any(vs.syn_proxy for vs in virtual_servers),
            redispatches=any(vs.redispatch for vs in virtual_servers),
            mark=1 << config.global_defs.mark_bit,
        )
        exempt = (key for vs in exempt_services(config) for key in service_keys(vs, config))
        exempt_tcp = [key for key in exempt if key.protocol in (None, Protocol.TCP)]
        inputs = RuleInputs(set(servers), self._observed, options, exempt_tcp)
        table = rules.with_servers(self._base, servers) if inputs == self._rule_inputs else None
        return table or rules.table(servers, self._observed, options, exempt_tcp), inputs

    async def waiting(self) -> dict[Target, float]:
        """Wait for the next poll. Return the targets that owe an answer, with the age of their last SYN."""
        await asyncio.sleep(self._poll_pace.pause)
        if self._reader is None:
            return {}
        if (
            self._heartbeat is not None
            and time.monotonic() - self._heartbeat_sent_at > rules.HEARTBEAT_TIME / 4
        ):
            self._heartbeat_sent_at = time.monotonic()
            self._heartbeat.send()
        began = time.thread_time()
        ages = {}
        # A SYN sets its server's element to expire after WAIT_TIME, and a completed handshake cuts that to
        # ANSWERED_TIME. An element with more than twice ANSWERED_TIME left, in ms, belongs to an unanswered
        # SYN.
        answered_ms = 2 * 1000 * rules.ANSWERED_TIME
        for mode in self._members.by_mode:
            for key, left_ms in self._reader.expirations(f"waiting_{mode.name}"):
                if left_ms > answered_ms:
                    ages[Target(mode, key)] = rules.WAIT_TIME - left_ms / 1000
        self._poll_pace.after(time.thread_time() - began)
        return ages

    def refusing(self) -> set[Target]:
        """Return the targets that have just refused a client."""
        assert self._reader is not None
        return {
            Target(mode, key)
            for mode in self._members.by_mode
            for prefix in (rules.BY_RESET, rules.BY_ICMP)
            if mode.sees_answers
            for key, _ in self._reader.expirations(f"{prefix}refusing_{mode.name}")
        }

    async def local_waits(self, usual_wait: Callable[[Target], float]) -> set[Target]:
        """Return the FULLNAT targets for which a client waits longer than usual, each with its local
        address."""
        inputs = self._rule_inputs
        if self._reader is None or not (
            inputs and inputs.options.has_fullnat and self._local_waits_pace.is_due
        ):
            return set()

        def find() -> tuple[set[Target], float]:
            began = time.thread_time()
            with self._open_table() as table:
                handshakes = waiting_clients.read_handshakes(table, inputs.modes) or []
            overdue = waiting_clients.sample_overdue(handshakes, usual_wait)
            services = {
                target: self._services_of(target, lambda vs: vs.has_fullnat)
                for target in {handshake.target for handshake in overdue}
            }
            found = waiting_clients.find_local_addresses(overdue, services, in_ipvs=self._dataplane == IPVS)
            return found, time.thread_time() - began

        found, cost = await asyncio.to_thread(run_in, self._namespace, find)
        self._local_waits_pace.after(cost)
        return found

    def connect(self, target: Target, rs: RealServer) -> Awaitable[Verdict]:
        if target.source is None:
            return super().connect(target, rs)
        server = Endpoint(target.server, target.port)
        mark = 1 << self._config.global_defs.mark_bit
        return self._local_probes.connect(target.source, server, self._namespace, mark)

    def counts(self, target: Target) -> Counts:
        """Read the counters of one target."""

        def read(base_name: str) -> tuple[int, int]:
            """Return the packets of a counter, and the milliseconds until it expires."""
            assert self._reader is not None
            return self._reader.counter(f"{base_name}_{target.mode.name}", target.key)

        completed, left_ms = read("completed")
        begun, _ = read("begun")
        # Each handshake renews the counter's timeout, so the time left tells the age of the last one.
        counts = Counts(begun, completed, idle=rules.COUNT_TIME - left_ms / 1000)
        if not target.mode.sees_answers:  # DR and TUN
            return counts
        known, _ = read("known")
        resets, _ = read("refused")
        icmp_errors, _ = read("icmp_refused")
        return counts._replace(known=known, refused=resets + icmp_errors)

    def read_all(self) -> Reading:
        """Read the counters of all services and targets. Blocks."""
        return self._table.use_blocking(self._read_all) if self._table.kernel else Reading({}, {}, {})

    def _read_all(self, table: NamedTable) -> Reading:
        sets = self._base.sets
        modes = self._members.by_mode

        def read(name: str) -> dict[bytes, int]:
            if name not in sets:
                return {}
            return {key: packets for key, (packets, _) in table.counters(name).items()}

        def read_by_target(base_name: str, port: bytes = b"") -> dict[Target, int]:
            by_target = {}
            for mode in modes:
                for key, packets in read(f"{base_name}_{mode.name}").items():
                    by_target[Target(mode, key + port)] = packets
            return by_target

        arrived = {}
        for kind in KINDS.values():
            for key, packets in read(f"arrived_{kind.name}").items():
                arrived[kind.decode(key)] = packets
        # The keys of `others` have no port, so they get port 0, padded to 4 bytes like each field of a key.
        begun = read_by_target("begun") | read_by_target("others", port=bytes(4))
        return Reading(arrived, begun, read_by_target("completed"))

    async def move_clients(
        self, targets: Collection[Target], waited: float, hurried: Callable[[], Collection[Target]] = tuple
    ) -> None:
        """Let the clients that wait for these targets get another server when they repeat their SYN.

        `waited` is the seconds for which the earliest of these clients has waited. The Linux clients of the
        targets that `hurried` returns are made to repeat it at once.
        """
        is_rescheduled = self._reschedule(waited)
        services = {
            target: self._services_of(target, lambda vs: vs.redispatch)
            for target in targets
            if target.mode.sees_answers
        }
        if not services:
            return
        in_ipvs = self._dataplane == IPVS
        spared = self._spared_services(services)
        with_plain_nat = {target for target in services if self._has_plain_nat(target)}
        trusted = {target.without_source for target in hurried() if target in services and is_rescheduled}

        def move() -> tuple[list[Handshake], dict[flows.Attempt, Handshake]]:
            with self._open_table() as table:
                handshakes = waiting_clients.read_handshakes(table, {target.mode for target in services})
                entries = waiting_clients.find_entries(handshakes, services, spared, in_ipvs=in_ipvs)
                flows.delete_unless_moved(entries)
                chosen = hurry.choose(table, handshakes, trusted) if trusted and handshakes else {}
            return [handshake for handshake in handshakes or () if handshake.target in with_plain_nat], chosen

        with short_switch_interval():
            abandoned, chosen = await asyncio.to_thread(run_in, self._namespace, move)
        self._abandoned += abandoned
        if in_ipvs:
            self._awaited |= set(abandoned).difference(chosen.values())
        if chosen:
            # The resets are spread over time, and the clients of the next ejection must not wait for them.
            sending = self._resets.send(chosen, self._namespace, partial(self._still_waiting, hurried))
            task = asyncio.create_task(sending, name="hurrying clients")
            self._hurrying.add(task)
            task.add_done_callback(self._hurrying.discard)

    def _still_waiting(
        self, hurried: Callable[[], Collection[Target]], handshakes: list[Handshake]
    ) -> list[Handshake]:
        """Return the handshakes that are still open, and whose pool is still under no suspicion."""
        assert self._reader is not None
        trusted = {target.without_source for target in hurried()}
        return [
            handshake
            for handshake in handshakes
            if handshake.target in trusted and waiting_clients.is_open(self._reader, handshake)
        ]

    def _services_of(
        self, target: Target, counts: Callable[[VirtualServer], bool]
    ) -> list[ServiceKey] | None:
        """Return those services of a target for which `counts` is true, or None if they are too many.

        With None, `waiting_clients` searches conntrack instead of looking up each possible connection.
        """
        keys: list[ServiceKey] = []
        for service, _ in self._members.of(target):
            if counts(service.vs):
                keys += service_keys(service.vs, self._config)
            if len(keys) >= MAX_KEYS:
                return None
        return keys

    def _spared_services(self, targets: Collection[Target]) -> list[ServiceKey]:
        """Return the services whose clients stay with these servers: those without `redispatch`, and those
        that do not use the local address which a server cannot answer."""
        spared = list(self._rule_inputs.exempt if self._rule_inputs else ())
        with_source = [target for target in targets if target.source is not None]
        if with_source:
            moved = {service for target in targets for service, _ in self._members.of(target)}
            sharing = {
                service for target in with_source for service, _ in self._members.of(target.without_source)
            }
            spared += [key for service in sharing - moved for key in service_keys(service.vs, self._config)]
        return spared

    def _has_plain_nat(self, target: Target) -> bool:
        return any(not service.vs.has_fullnat for service, _ in self._members.of(target))

    @contextlib.contextmanager
    def _open_table(self) -> Iterator[NamedTable]:
        """Open a socket for one thread, because that of `_table` may be busy with a long write."""
        reader = self._reader
        with contextlib.closing(NamedTable(CLIENTS_TABLE)) as table:
            if reader is not None:
                table.codec = reader.codec
            yield table

    async def close(self) -> None:
        await cancel_and_wait(list(self._hurrying))
        for opened in (self._reader, self._heartbeat):
            if opened is not None:
                opened.close()
        self._reader = None
        self._heartbeat = None
        self._members = Members()
        self._base = Objects()
        self._rule_inputs = None
        self._abandoned = []
        self._awaited = set()
        await self._local_probes.close()
        await self._table.close(keep_table=False)


def _heartbeat_arrives(heartbeat: Heartbeat, table: NamedTable) -> bool:
    """Send a heartbeat, and return whether the rules have seen it.

    Also return True if the table needed a repair: another program has then just changed the rules, so a
    missed heartbeat does not prove that loopback is filtered.
    """
    heartbeat.send()
    return any(table.expirations("running")) or table.repair()

"""Run session replication from the daemon: give the worker process its settings, and show its state.

Replication copies this node's connections to other nodes, the *members*, so that the connections survive if
this node dies. The work is done in a separate process (`worker`), which gets `Settings` and answers with a
`Status`. `SessionReplicator` is the entry point; the functions before it compute the settings.

The `session_replication` block names the members in one of two ways:

- It lists their addresses.
- It has `member_network`. Each node then publishes its address in that network through etcd, and the cluster
  component passes the published nodes to `on_nodes`.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, replace
from ipaddress import ip_network
from typing import Any, Final, NamedTuple

from keepalive_py.component import Component
from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer
from keepalive_py.config.blocks.cluster import cluster_of
from keepalive_py.config.blocks.session_replication import SessionReplication, session_replication_of
from keepalive_py.config.keywords.forwarding import TRANSLATED
from keepalive_py.config.model import Config, Forwarding, VirtualServer
from keepalive_py.config.pool_change import PoolChange
from keepalive_py.config.reasons import Reason, ReasonKind, reasons_of
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.links import Rtnetlink
from keepalive_py.kernel.nft_table import NamedTable, has_table
from keepalive_py.net import KERNEL_DATAPLANES, MEMORY, Address
from keepalive_py.plan.desired import slots
from keepalive_py.problem import Problem
from keepalive_py.sessions.replication import rules
from keepalive_py.sessions.replication.members import ClusterMembers
from keepalive_py.sessions.replication.messages import (
    OFF,
    PackedService,
    Ping,
    Settings,
    Starting,
    Status,
    Stop,
)
from keepalive_py.sessions.replication.peer import create_contexts
from keepalive_py.sources.files import content_of
from keepalive_py.system import disk, late_imports, log
from keepalive_py.system.certificates import Validity, read_validity
from keepalive_py.system.conditions import Condition, evidence_of
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.system.tasks import cancel_and_wait
from keepalive_py.system.worker import HUNG_TIME, START_TIME, WorkerProcess

WORKER: Final = "keepalive_py.sessions.replication.worker"
MAX_STATUS_AGE: Final = 3.0  # s; the worker sends two a second


class _SettingsResult(NamedTuple):
    settings: Settings | None  # None: replication has to be off
    error: str = ""


def _translated_services(config: Config) -> dict[PackedService, None]:
    """Return the address, protocol and port of each NAT and FULLNAT service, as an ordered set.

    A service by firewall mark has no endpoint.
    """
    services: dict[PackedService, None] = {}
    for vs in config.virtual_servers:
        if not _methods_of(vs) & TRANSLATED:
            continue
        for slot in slots(vs, config):
            endpoint = slot.service.key.endpoint
            if endpoint is not None:
                services[endpoint.address.packed, int(vs.protocol), endpoint.port] = None
    return services


def _local_addresses(config: Config) -> dict[Address, None]:
    """Return the local addresses of the FULLNAT services, as an ordered set."""
    return _local_addresses_of(config.virtual_servers, config)


def _exclusive_addresses(config: Config) -> dict[Address, None]:
    """Return the local addresses that no other node may use, as an ordered set.

    A service that BGP does not announce may get its clients through an address that moves, so that only one
    node uses its local addresses at a time. That is any address of VRRP, to which the clients may be routed,
    or the address of a service with `ha_suspend`, which another program moves.
    """
    if not config.vrrp_instances and not any(vs.ha_suspend for vs in config.virtual_servers):
        return _local_addresses(config)
    of_vrrp = {line.address for instance in config.vrrp_instances.values() for line in instance.all_addresses}
    blocks = [
        block for block in config.extensions.get("bgp_announcer", ()) if isinstance(block, BgpAnnouncer)
    ]
    prefixes = [prefix for block in blocks for prefix in block.prefixes]
    prefixes += [ip_network(vip.address) for block in blocks for vip in block.vips]

    def addresses_of(vs: VirtualServer) -> set[Address]:
        endpoints = filter(None, (slot.service.key.endpoint for slot in slots(vs, config)))
        return {endpoint.address for endpoint in endpoints}

    suspended = {address for vs in config.virtual_servers if vs.ha_suspend for address in addresses_of(vs)}

    def is_active_on_each_node(vs: VirtualServer) -> bool:
        if not config.vrrp_instances and not vs.ha_suspend and suspended.isdisjoint(addresses_of(vs)):
            return True
        return any(address in prefix for address in addresses_of(vs) - of_vrrp for prefix in prefixes)

    return _local_addresses_of(filter(is_active_on_each_node, config.virtual_servers), config)


def _local_addresses_of(virtual_servers: Iterable[VirtualServer], config: Config) -> dict[Address, None]:
    groups = {
        vs.local_address_group: config.local_address_groups[vs.local_address_group]
        for vs in virtual_servers
        if vs.local_address_group is not None and Forwarding.FNAT in _methods_of(vs)
    }
    addresses: dict[Address, None] = {}
    for group in groups.values():
        for span in group.addresses:
            addresses |= dict.fromkeys(span.addresses())
    return addresses


def _proxied_addresses(config: Config) -> frozenset[bytes]:
    """Return the packed virtual addresses of the services with `syn_proxy`."""
    addresses = set()
    for vs in config.virtual_servers:
        if not vs.syn_proxy:
            continue
        for slot in slots(vs, config):
            endpoint = slot.service.key.endpoint
            if endpoint is not None:
                addresses.add(endpoint.address.packed)
    return frozenset(addresses)


def _methods_of(vs: VirtualServer) -> set[Forwarding]:
    """Return the forwarding methods of a service's real servers.

    An empty pool counts with the method that its servers will inherit, so that its first server does not
    restart the replication of all services.
    """
    return vs.methods or {vs.forwarding}


def settings_of(config: Config, block: SessionReplication, own: Address, members: Iterable[str]) -> Settings:
    """Return the worker's settings for the node with the address `own`."""
    # `unfilled` is the configuration before its dynamic pools were filled with servers. It counts too,
    # because a `dns_pool` can have its own forwarding method.
    unfilled = config.filled_from or config
    services = _translated_services(unfilled) | _translated_services(config)
    local = _local_addresses(unfilled) | _local_addresses(config)
    exclusive = _exclusive_addresses(unfilled) | _exclusive_addresses(config)
    return Settings(
        own=str(own),
        members=tuple(sorted(members)),
        port=block.port,
        certificate=block.certificate,
        key=block.key,
        authority=block.authority,
        services=tuple(services),
        local_addresses=tuple(address.packed for address in local),
        local_ranges=(*(str(prefix) for prefix in block.local_ranges), *(str(address) for address in local)),
        copy_after=block.copy_after,
        pools=digest_of_pools(config),
        mark=1 << config.global_defs.mark_bit,
        proxied=_proxied_addresses(config),
        exclusive_addresses=tuple(address.packed for address in exclusive),
        may_be_pair=not block.local_ranges and not config.extensions.get("bgp_announcer"),
    )


def digest_of_pools(config: Config) -> bytes:
    """Return a digest of the services with the scheduler `mh`, which the members compare.

    With `mh`, all nodes send a client to the same real server only if they have the same servers, in the same
    order and with the same weights.
    """
    pools = (
        (vs.endpoint, vs.fwmark, vs.group, vs.protocol, *((rs.endpoint, rs.weight) for rs in vs.real_servers))
        for vs in config.virtual_servers
        if vs.scheduler == "mh"
    )
    return hashlib.sha256("\n".join(sorted(map(repr, pools))).encode()).digest()


def digest_of_certificates(settings: Settings) -> bytes:
    """Return a digest of the TLS files. Raises OSError if they cannot be read, or do not belong together."""
    # If the disk stalls, it should do so here, where the status can name the file.
    disk.touch(settings.certificate, settings.key, settings.authority)
    files = filter(None, (settings.certificate, settings.key, settings.authority))
    digest = hashlib.sha256(b"".join(map(content_of, files))).digest()
    # Called only because it raises if the files cannot be used.
    create_contexts(settings)
    return digest


def own_address(block: SessionReplication) -> Address | None:
    """Return this node's address among the members, or None. Raises KeepaliveError, OSError.

    It is the first of `members` that this host has, or without that list, the host's lowest address in
    `member_network`.
    """
    with contextlib.closing(Rtnetlink()) as kernel:
        ours = {entry.address for entry in kernel.addresses()}
    network = block.member_network
    inside = sorted(address for address in ours if network is not None and address in network)
    candidates = block.members or inside
    return next((address for address in candidates if address in ours), None)


class SessionReplicator(Component):
    """The daemon's component that starts, configures and stops the replication worker.

    It is idle while the configuration has no `session_replication` block, or while the callback `lack`
    returns a reason why this host cannot replicate. The default, `str`, returns "".

    Every change, of the file, the pools or the members, leads to `_apply_config`. That method computes the
    settings with `_find_settings`, and passes them to `_update_worker`. It runs inside a `Condition`: a retry
    loop that shows the returned problems in the status, and calls the method again while there are any.
    """

    name = "session replication"

    def __init__(self, dataplane: str, state: StateDirectory, lack: Callable[[], str] = str) -> None:
        self._dataplane = dataplane
        self._why_unavailable = lack
        self._is_supported = dataplane in KERNEL_DATAPLANES
        self._is_configured = False  # the file has the block, even if replication cannot run
        self._condition = Condition()
        # The worker, the settings that it was given (None while replication is off), and its last status.
        self._worker: WorkerProcess | None = None
        self._settings: Settings | None = None
        self._status = Status()
        self._status_at = 0.0
        self._validity: Validity | None = None  # of the certificate in `_settings`
        # Set once the members have sent the connections that this node needs at its start.
        self._has_copies = asyncio.Event()
        # This node's replication address for its state in etcd, where the other nodes find it. It is ""
        # unless the members come from the cluster.
        self.published_address = ""
        self._cluster = ClusterMembers(state)
        # The configuration to apply, the lock that `_apply_config` takes, and the running `_change_members`
        # tasks.
        self._config: Config | None = None
        self._config_lock = asyncio.Lock()
        self._member_updates: set[asyncio.Task[None]] = set()

    def on_nodes(self, nodes: Iterable[Mapping[str, Any]]) -> None:
        """Take the members from what the nodes of the cluster publish."""
        if self._cluster.update(nodes, time.monotonic()) and self.published_address:
            task = asyncio.get_running_loop().create_task(self._change_members(), name="members")
            self._member_updates.add(task)
            task.add_done_callback(self._member_updates.discard)

    async def _change_members(self) -> None:
        with log.attempt(self.name):
            await self._cluster.save()
            if self._config is not None:
                await self.configure(self._config)

    async def review_reload(self, config: Config) -> list[Reason]:
        """Refuse a reload that would start the worker after another version of the program was installed."""
        starts_process = self._is_supported and not self._worker and session_replication_of(config.extensions)
        if not starts_process:
            return []
        return reasons_of(ReasonKind.NEEDS_RESTART, late_imports.find_blocker())

    @property
    def stop_blocker(self) -> str:
        """Why a stop of this node would lose connections, or ""."""
        if self._is_configured and self._settings is None:
            return "session replication is configured, but off"
        if self._settings is None or self._is_copied:
            return ""
        return "no other node has copies of all its connections"

    @property
    def _is_copied(self) -> bool:
        return self._status.is_copied and time.monotonic() - self._status_at < MAX_STATUS_AGE

    async def prepare(self, config: Config) -> None:
        has_block = session_replication_of(config.extensions) is not None
        # The dataplane in memory forwards nothing, so a stop cannot lose connections.
        self._is_configured = has_block and self._dataplane != MEMORY

    async def configure(self, config: Config) -> None:
        """Apply the configuration.

        At the start, this waits until the members have sent the connections that this node needs, because the
        daemon announces the virtual addresses next.
        """
        if self._is_supported and not self._why_unavailable():
            self._config = config
            # `pause` cancels a running retry. Taking the lock first ensures that the retry is not cancelled
            # while it starts the worker.
            async with self._config_lock:
                await self._condition.pause()
            await self._condition.keep(self._apply_config, OFF)

    async def reread_files(self) -> None:
        if self._is_configured and self._config is not None:
            await self.configure(self._config)

    async def follow_pools(self, change: PoolChange) -> None:
        if self._config is None:
            return
        self._config = change.config
        if self._is_configured and (
            change.alters(_translated_services)
            or change.alters(_local_addresses)
            or change.alters(digest_of_pools)
        ):
            self._condition.wake()

    async def _apply_config(self) -> list[Problem]:
        """Try to apply the configuration, and return the problem that prevents it, if any."""
        async with self._config_lock:
            if self._config is None:
                return []
            block = session_replication_of(self._config.extensions)
            if block is None:
                self.published_address = ""
                await self._update_worker(None, None)
                return []
            settings, error = await self._find_settings(self._config, block)
            await self._update_worker(block, settings)
        # OFF is the problem "connections are not copied".
        what = OFF.what if settings is None else "it keeps its previous settings"
        return [replace(OFF, what=what, evidence=error)] if error else []

    async def _update_worker(self, block: SessionReplication | None, settings: Settings | None) -> None:
        """Start, update or stop the worker, so that it runs with these settings."""
        if settings is not None and settings == self._settings:
            return
        self._settings = settings
        if block is None or settings is None:
            await self._stop(keep_rules=False, keep_connections=True)
        elif self._worker is not None:
            self._worker.send(settings)
        else:
            self._worker = WorkerProcess("Session replication", WORKER, self._on_message, self._on_start)
            self._worker.on_tick = self._ping
            self._worker.watch()
            await self._worker.start()
            # Only the first attempt waits. At a retry, the daemon has announced its addresses already.
            is_first_attempt = not self._condition.problems
            if is_first_attempt:
                await self._wait_for_copies(block.start_timeout)

    async def _find_settings(self, config: Config, block: SessionReplication) -> _SettingsResult:
        """Return the settings to run with.

        If the host's addresses or the certificates cannot be read, the previous settings are returned with
        the error, so that a running worker goes on.
        """
        try:
            own = await asyncio.to_thread(own_address, block)
        except (KeepaliveError, OSError) as error:
            return _SettingsResult(self._settings, evidence_of(error))
        members = {str(member) for member in block.members}
        members_from_cluster = not members
        self.published_address = str(own) if members_from_cluster and own is not None else ""
        if own is None:
            named = ", ".join(sorted(members)) or block.member_network
            return _SettingsResult(None, f"no member is an address of this node: {named}")
        if members_from_cluster:
            if cluster_of(config.extensions) is None:
                return _SettingsResult(None, "`member_network` needs a `cluster` block")
            if self._settings is None:  # replication starts: read the members that `_change_members` saved
                await self._cluster.load()
            members = {*self._cluster.addresses, str(own)}
        settings = await asyncio.to_thread(settings_of, config, block, own, members)
        try:
            digest = await disk.run(settings.certificate, lambda: digest_of_certificates(settings))
            self._validity = await disk.run(settings.certificate, lambda: read_validity(settings.certificate))
        except OSError as error:
            return _SettingsResult(self._settings, f"cannot use the certificates: {evidence_of(error)}")
        # With the digest, renewed certificates count as changed settings, and so reach the worker.
        return _SettingsResult(replace(settings, certificates=digest))

    async def _wait_for_copies(self, timeout: float) -> None:
        try:
            async with asyncio.timeout(timeout):
                await self._has_copies.wait()
        except TimeoutError:
            log.event(f"Session replication: some members sent no copies within {timeout:g} s")

    def _on_start(self) -> None:
        """Send the settings to a new worker process. `WorkerProcess` also calls this after each restart."""
        assert self._worker is not None
        self._status = Status()  # the last status of a crashed worker would wrongly allow a stop
        self._worker.send(self._settings)

    def _ping(self) -> bool:
        assert self._worker is not None
        self._worker.send(Ping())
        return True

    def _on_message(self, message: Status | Starting | Ping) -> None:
        if self._worker is not None and not isinstance(message, Ping):
            self._worker.max_silence = START_TIME if isinstance(message, Starting) else HUNG_TIME
        if isinstance(message, Status):
            self._on_status(message)

    def _on_status(self, status: Status) -> None:
        self._status = status
        self._status_at = time.monotonic()
        if status.is_complete:
            self._has_copies.set()

    def status(self) -> Mapping[str, Any]:
        """Return the state of the replication; {} while it is off."""
        if self._settings is None:
            return {}
        status = self._status
        return {
            "node": self._settings.own,
            "pid": None if self._worker is None else self._worker.pid,
            "buddy": status.buddy or None,  # the member that keeps this node's copies
            "can_stop": self._is_copied,
            "members": {address: asdict(peer) for address, peer in status.peers.items()},
            "connections": status.connections,
            "copies_held": status.copies_held,
            "events": dict(status.counters),
        }

    def problems(self) -> Iterable[Problem]:
        ending = self._validity.problems(self.name) if self._validity and self._settings else ()
        lost = [
            Problem(
                "replication_member_lost",
                "this node has no connection to the member",
                f"session replication to {address}",
                peer.error,
                "check that it runs, that its port is open, and that both have the same certificate",
            )
            for address, peer in self._status.peers.items()
            if peer.error and not peer.is_connected
        ]
        return [*ending, *lost]

    async def close(self, *, keep_table: bool) -> None:
        # The cluster component is closed after this one, and can still call `on_nodes`. Without a
        # configuration, that call does not start the worker again.
        self._config = None
        await cancel_and_wait(self._member_updates)
        await self._condition.end()
        self.published_address = ""
        if self._worker is not None:  # otherwise the rules may be those of another daemon
            await self._stop(keep_rules=keep_table, keep_connections=keep_table)

    async def _stop(self, *, keep_rules: bool, keep_connections: bool) -> None:
        """Stop the worker, and remove its nftables rules unless `keep_rules` is set.

        `keep_rules` is for a following daemon that goes on with the rules. Otherwise even the rules that a
        killed daemon has left are removed, because without a worker they would delay packets in vain. Without
        `keep_connections`, the worker deletes the conntrack entries of the services.
        """
        if self._worker is not None:
            self._worker.send(Stop(keep_connections))
            await self._worker.stop()
            self._worker = None
            self._status = Status()
            self._has_copies.clear()
        elif not await asyncio.to_thread(has_table, rules.NAME):
            return
        if not keep_rules:
            try:
                with contextlib.closing(NamedTable(rules.NAME)) as table:
                    table.remove()
            except (KeepaliveError, OSError) as error:
                log.event(f"Session replication: cannot remove the table {rules.NAME}: {error}")

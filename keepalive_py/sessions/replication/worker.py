"""The worker process of session replication.

Replication can fill a processor core, which the health checks need, so it has a process of its own. The
daemon (`component`) sends it `Settings` and finally `Stop`, and the worker sends back its `Status`.

The worker sets up three parts, and keeps them running:

- The `Replicator` exchanges conntrack entries with the other nodes, the *members*. Its `Journal` records the
  connections that have ended, and outlives a restart of the replicator.
- The nftables `rules` drop a packet of an unknown connection and report it, so that the replicator can *ask*
  the members for that connection. If no member has it, a later retransmission passes, and gets a RST.
- The `Heartbeat`, a datagram on loopback, tells the rules that the replicator can ask. Without the heartbeat,
  the rules drop such packets for longer, because the connection may be alive on another node.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import sys
from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial
from typing import Any, Final

from keepalive_py.config.blocks.session_replication import PORT
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel import sysctls
from keepalive_py.kernel.codecs.conntrack_changes import extract_client_tuples, select_destinations
from keepalive_py.kernel.heartbeat import Heartbeat
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.sessions.replication import rules
from keepalive_py.sessions.replication.journal import Journal
from keepalive_py.sessions.replication.messages import (
    OFF,
    Ping,
    Settings,
    Starting,
    Status,
    Stop,
    join_records,
)
from keepalive_py.sessions.replication.replicator import Replicator
from keepalive_py.sessions.replication.table import ConnectionTable
from keepalive_py.system import log
from keepalive_py.system.conditions import Condition
from keepalive_py.system.worker import Channel, run_worker

STATUS_INTERVAL: Final = 0.5  # s
# A node may see one direction of a connection, so its TCP windows cannot be checked.
BE_LIBERAL: Final = "netfilter/nf_conntrack_tcp_be_liberal"
# Conntrack records when each connection began. That time tells successive uses of the same ports apart.
TIMESTAMPS: Final = "netfilter/nf_conntrack_timestamp"
# IPVS passes its connections to conntrack. This stays enabled, because FULLNAT may have come to need it.
TRACKING: Final = "ipv4/vs/conntrack"


async def serve(channel: Channel, messages: asyncio.Queue[Any]) -> None:
    """Run replication with the latest Settings from the main process, until that ends or sends Stop.

    `condition` runs `replicate` as a task, and restarts it after an error. Settings that need a restart
    replace that task. Any other change is passed to the running task through `changed` and `latest`.
    """
    condition = Condition()
    settings: Settings | None = None
    journal = Journal()
    changed = asyncio.Event()

    # A closure, so that the running task sees each later assignment of `settings`.
    def latest() -> Settings:
        assert settings is not None
        return settings

    while True:
        message = await messages.get()
        if isinstance(message, Ping):
            channel.send(message)
            continue
        if not isinstance(message, Settings):  # Stop, or None if the main process has closed the channel
            break
        can_continue = settings is not None and not settings.needs_restart(message)
        settings = message
        if can_continue:  # a restart would leave the connections of all services without copies for a while
            changed.set()
            continue
        work = partial(replicate, channel, latest, journal, condition.clear, changed)
        # After an error, the operator sees the problem OFF until the task calls `condition.clear`.
        await condition.keep(work, failure=OFF, waits=False)
        gc.collect()  # the last replicator has cycles, and buffers of megabytes
    await condition.end()
    if isinstance(message, Stop) and not message.keep_connections and settings is not None:
        # The daemon removes its services, so IPVS forgets their connections. If a packet of such a connection
        # came here later and matched its old conntrack entry, the node would answer with a RST.
        try:
            await delete_connections({address for address, _, _ in settings.services})
        except (KeepaliveError, OSError) as error:
            log.event(f"Session replication: cannot delete the connections: {error}")


async def replicate(
    channel: Channel,
    latest: Callable[[], Settings],
    journal: Journal,
    on_started: Callable[[], None],
    changed: asyncio.Event,
) -> None:
    """Replicate until the task is cancelled. `changed` is set when the `latest` settings have changed in a
    way that needs no restart. Raises KeepaliveError, OSError."""
    settings = latest()
    channel.send(Starting())
    try:
        with contextlib.ExitStack() as stack:
            nft_table = stack.enter_context(contextlib.closing(NamedTable(rules.NAME)))
            nft_table.keep(rules.table(settings))  # writes the rules, which loads conntrack too
            sysctl_manager = stack.enter_context(contextlib.closing(sysctls.SysctlManager()))
            _enable_sysctls(sysctl_manager)
            table = stack.enter_context(contextlib.closing(ConnectionTable()))
            replicator = Replicator(settings, table, journal)
            heartbeat = stack.enter_context(contextlib.closing(Heartbeat(settings.mark, PORT)))
            try:
                await replicator.start()
                on_started()
                await _supervise(replicator, nft_table, heartbeat, channel, latest, changed)
            finally:
                await replicator.close()
    except Exception:
        channel.send(Status(is_complete=True))  # a starting daemon need not wait for copies
        raise


def _enable_sysctls(sysctl_manager: sysctls.SysctlManager) -> None:
    # BE_LIBERAL is required. The other two sysctls are set only if this kernel has them.
    available = filter(sysctls.read, (TIMESTAMPS, TRACKING))
    sysctl_manager.switch_on(BE_LIBERAL, *available)
    for error in sysctl_manager.errors.values():
        raise error
    sysctl_manager.watch()  # sets them again if another program changes them


async def _supervise(
    replicator: Replicator,
    nft_table: NamedTable,
    heartbeat: Heartbeat,
    channel: Channel,
    latest: Callable[[], Settings],
    changed: asyncio.Event,
) -> None:
    """Apply new settings, send the heartbeat and the status, and repair the rules.

    That happens every STATUS_INTERVAL, and after each change.
    """
    could_ask = False
    while True:
        changed.clear()
        wanted = latest()
        # `pools` is a digest of the services that need the same real servers on all nodes.
        differs_beyond_pools = wanted != replace(replicator.settings, pools=wanted.pools)
        if differs_beyond_pools:  # the rules do not depend on the pools
            nft_table.keep(rules.table(wanted))
            replicator.set_services(wanted)
        can_ask = not replicator.waits_for_members  # it may wait while this node is cut off from them
        if can_ask:
            if not could_ask:
                _forget_asked_packets(nft_table)
            heartbeat.send()
        could_ask = can_ask
        replicator.set_pools(latest().pools)
        channel.send(replicator.status())
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STATUS_INTERVAL):
                await changed.wait()
        if nft_table.repair():
            log.event("Session replication: another program has changed its rules; repairing")
            replicator.start_over()  # events may be lost, so compare all connections with the members


def _forget_asked_packets(nft_table: NamedTable) -> None:
    """Empty the sets of the packets that the rules have reported, so that the rules report them again.

    The replicator could not ask for their connections so far. The rules would assume that it has asked in
    vain, and would let the packets pass.
    """
    nft_table.transact([nft_table.codec.flush(name) for name in rules.ASKED.values()])


async def delete_connections(virtual: Collection[bytes]) -> None:
    """Delete the connections to these addresses. Raises KeepaliveError, OSError."""
    with contextlib.closing(ConnectionTable()) as table:
        async for entries in table.read_all():
            tuples = extract_client_tuples(select_destinations(entries, virtual))
            for address_size, records in join_records(tuples):
                table.delete(address_size, records)


if __name__ == "__main__":
    sys.exit(run_worker(serve))

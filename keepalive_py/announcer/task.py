"""The task that keeps the BGP announcements in step with the health of the services.

The daemon does not speak BGP itself. It moves each virtual address (VIP) between interfaces, and a routing
daemon such as FRR *exports* the addresses of some of these interfaces to its peers. The *local routes*
attract the real servers' answers to FULLNAT's local addresses.

`component` creates one task for the `bgp_announcer` block, and describes the order of a withdrawal. The task
connects these parts:

| attribute | role |
|---|---|
| `connections` | input: notices when the drain of an address is complete |
| `uplinks` | input: while all uplinks are down, no address is announced |
| `routing` | input: polls the routing daemon for its settings, sessions and exports |
| `_probe` | input: tells whether the real servers have failed, or this node is cut off from them |
| `vips` | decides: `policies` has a state machine for each address, and `announcement` is the result |
| `addresses` | output: puts the announcement into the kernel |
| `reporter` | output: logs events, and keeps them for the status |
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Collection, Iterator
from dataclasses import asdict, replace
from typing import Any, Final

from keepalive_py.announcer.adoption import reserved_addresses, served_addresses
from keepalive_py.announcer.drains import ConnectionMonitor
from keepalive_py.announcer.network_probe import AskHost, NetworkProbe
from keepalive_py.announcer.policy import VISIBLE, VipState
from keepalive_py.announcer.reporter import Reporter
from keepalive_py.announcer.routing.client import route_of
from keepalive_py.announcer.routing_monitor import OpenClient, RoutingMonitor
from keepalive_py.announcer.service_status import ServiceSource
from keepalive_py.announcer.status_file import STATUS_FILE, LeftRoutes, parse_history, stop_record
from keepalive_py.announcer.uplink_monitor import UplinkMonitor
from keepalive_py.announcer.vip_addresses import DriftHandler, VipAddresses
from keepalive_py.announcer.vip_states import VipStates
from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer, OnStop
from keepalive_py.config.missing_rule import rule_requests
from keepalive_py.config.model import Config
from keepalive_py.dataplane.interface import Dataplane
from keepalive_py.errors import KeepaliveError
from keepalive_py.kernel.links import Listener, Rtnetlink
from keepalive_py.net import Address
from keepalive_py.node.addresses import Export, ExportState
from keepalive_py.node.component import Node
from keepalive_py.problem import Problem, merged
from keepalive_py.system import clocks, disk, log, stored_files
from keepalive_py.system.tasks import cancel_and_wait, start_loop

MAX_EVALUATION_INTERVAL: Final = 1.0  # seconds
MIN_EVALUATION_INTERVAL: Final = 0.01
NOT_PLACED: Final = "it is not on the interface from which it is announced"
# A change of these keywords restarts the task, because it needs new interfaces, files or connections.
FIXED_KEYWORDS: Final = (
    "interface",
    "drain_interface",
    "not_announced_interface",
    "state_directory",
    "routing_daemon",
)


class AnnouncerTask:
    """Runs one `bgp_announcer` block.

    It evaluates the addresses after every change, and whenever a timer may change their state.

    Call `start` and `configure` first. A stop calls `release`, and then `close`. `keep_table` says that the
    kernel goes on forwarding after the stop. `drift` says what to do when another program moves an address.
    """

    def __init__(
        self,
        block: BgpAnnouncer,
        source: ServiceSource,
        dataplane: Dataplane,
        drift: DriftHandler,
        reporter: Reporter,
        kernel: Rtnetlink,
        listener: Listener,
        node: Node,
        open_client: OpenClient,
        ask_host: AskHost,
    ) -> None:
        self.block = block
        self.status: dict[str, Any] = {}
        self.awaits_restart = False  # set by `release`, if the addresses stay only for the next daemon
        self._has_removed_all = False
        self.reporter = reporter
        self.drains = node.drains
        self._node = node
        self.connections = ConnectionMonitor(dataplane, source.clock)
        self.vips = VipStates(source, node, self.connections, reporter)
        self.uplinks = UplinkMonitor(kernel, reporter, on_failure=self.wake)
        self.routing = RoutingMonitor(
            block, reporter, source.clock, lambda: self.vips.announcement, self.wake, open_client
        )
        client = self.routing.client
        self._delete_before_add = client is not None and client.delete_before_add
        self.addresses = VipAddresses(
            kernel, block, reporter, drift, source.clock, delete_before_add=self._delete_before_add
        )
        self._probe = NetworkProbe(ask_host, on_change=self.wake)
        self._clock = source.clock
        self._kernel = kernel
        self._listener = listener
        self._missing_rule_notes: list[Problem] = []
        self._written_status: dict[str, Any] = {}
        self._status_write: disk.Job[None] | None = None
        self._needs_evaluation = asyncio.Event()
        self._announcement_changed = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        await self._load_history()
        try:
            self.vips.announcement = await self.addresses.load()
        except (KeepaliveError, OSError) as error:  # each update of the addresses tries again
            text = f"Announcer cannot prepare the interfaces: {error}; retrying"
            self.reporter.warn_once("address_update_failed", text)
        with log.guard("the routing monitor"):
            # Read the routing daemon's own addresses first, so that none is taken over as a VIP.
            await self.routing.read_settings()
        loop = asyncio.get_running_loop()
        loop.add_reader(self._listener, self._on_kernel_change)
        self._tasks = [
            start_loop(self._run, "announcer"),
            start_loop(self.routing.run, "routing monitor"),
        ]

    async def _load_history(self) -> None:
        """Restore what a start cannot observe: services that never worked, and sessions that had routes."""
        directory = self.block.state_directory
        try:
            history = await disk.run(
                f"{directory}/{STATUS_FILE.name}",
                lambda: stored_files.load(directory, STATUS_FILE, parse_history),
            )
        # Only logged: if the directory is unusable, the next write of the status reports a problem.
        except OSError as error:
            log.info(f"Announcer cannot read its last status: {error}; continuing without it")
            return
        if history is not None:
            self.vips.new_services, self.routing.own_sessions.restored = history

    async def close(self, *, remove_addresses: bool, still_served: Collection[Address] = ()) -> None:
        """End the task. The addresses stay in the kernel, unless `remove_addresses` is set.

        In that case, an address that was taken over from the host is given back if it is `still_served`.
        """
        asyncio.get_running_loop().remove_reader(self._listener)
        await cancel_and_wait(self._tasks)
        await self._probe.follow(None)  # ends the probe
        self.uplinks.close()
        if remove_addresses:
            with self.reporter.report_errors("remove the addresses", "they stay"):
                await self.addresses.remove_all(still_served)
                self.vips.policies = {}
                self._has_removed_all = True
        await self._write_status(running=False)
        self.reporter.condition.forget()
        self._listener.close()
        self._kernel.close()

    @property
    def is_status_saved(self) -> bool:
        write = self._status_write
        return write is not None and write.is_done and write.error is None

    @property
    def left_routes(self) -> LeftRoutes:
        if self._has_removed_all:  # what is on these interfaces later is another daemon's
            return LeftRoutes()
        block = self.block
        lowers = self.routing.settings.lowers_preference and block.on_stop is not OnStop.WITHDRAW
        return LeftRoutes(
            block.interface,
            block.drain_interface if lowers else "",
            self._delete_before_add,
            keeps=block.on_stop is OnStop.KEEP,
            pid=os.getpid(),
        )

    def needs_restart(self, block: BgpAnnouncer) -> bool:
        return any(getattr(block, name) != getattr(self.block, name) for name in FIXED_KEYWORDS)

    def keeps_announcing(self, keep_table: bool) -> bool:
        """Return whether the addresses stay announced after the daemon has stopped."""
        on_stop = self.block.on_stop
        return on_stop is OnStop.KEEP or (on_stop is OnStop.AS_TABLE and keep_table)

    def configure(self, config: Config, block: BgpAnnouncer, *, follows_boot: bool = False) -> None:
        """Take a new configuration.

        An address that the host itself has put on the announcer's interface stays announced until it is
        evaluated, because it may have clients. With `follows_boot`, the host has just added such an address
        at its boot. That address has served nobody yet, so it waits for its checks like the others.
        """
        self.block = block
        self._missing_rule_notes = rule_requests(config)
        self.uplinks.configure(block)
        self.routing.configure(block)
        self.vips.configure(config, block, () if follows_boot else self.addresses.announced_by_host())
        self.addresses.configure(
            reserved_addresses(config, block, self.vips.configured), served_addresses(config)
        )
        self.wake()

    def wake(self) -> None:
        self._needs_evaluation.set()

    def export_of(self, address: Address) -> Export:
        """Return what is known of the route to an address that the node does not announce."""
        if not self.addresses.is_withheld(address):  # the withdrawal has not reached the kernel yet
            return Export(ExportState.PENDING, self.addresses.error)
        exporting = self.addresses.exporting_interfaces(address)
        if exporting:
            return Export(ExportState.EXPORTED, f"it is still on {', '.join(exporting)}")
        export = self.routing.export_of(address, self.vips.policies[address].since)
        others = self.addresses.other_interfaces(address)
        if others and export.evidence:
            return replace(export, evidence=f"{export.evidence}; {address} is also on {', '.join(others)}")
        return export

    def _unverified_withdrawals(self) -> Iterator[Problem]:
        """Yield the withdrawn addresses that the routing daemon may export from another interface."""
        for address, state in self.vips.states().items():
            if state in VISIBLE or not self.addresses.other_interfaces(address):
                continue
            export = self.export_of(address)
            if export.state is ExportState.NOT_VERIFIED:
                what = "is withdrawn, but the routing daemon may export it from another interface"
                remedy = "make that the `interface` of bgp_announcer, or let it ask the `routing_daemon`"
                yield Problem("address_misplaced", what, f"VIP {address}", export.evidence, remedy)

    def problems(self) -> Iterator[Problem]:
        lost = {name: uplink for name, uplink in self.uplinks.status().items() if uplink["state"] != "up"}
        yield from self._uplink_problems(lost)
        yield from self._missing_rule_notes
        yield from self.routing.problems()
        yield from merged(self._unverified_withdrawals())
        yield from merged(
            (*self.routing.lost_sessions(lost), *self.addresses.problems(), *self.vips.problems())
        )

    def _uplink_problems(self, lost: dict[str, Any]) -> Iterator[Problem]:
        for name, uplink in lost.items():
            details = [uplink["detail"]]
            for peer in self.block.peers:
                if peer.uplink == name:
                    source = f" from {peer.local}" if peer.local else ""
                    details.append(f"peer {peer.address}{source}")
            what = f"is {uplink['state']}"
            remedy = "check the link, and the session with the switch"
            yield Problem("uplink_not_up", what, f"uplink {name}", "; ".join(details), remedy)

    def _on_kernel_change(self) -> None:
        self._listener.drain()
        self.addresses.needs_update = True
        self.uplinks.links_changed = True
        self.wake()

    async def release(self, *, keep_table: bool) -> None:
        """Withdraw the routes that should not stay announced after the daemon has stopped."""
        if not self.keeps_announcing(keep_table):
            await self.withdraw_except(())
        elif self.block.on_stop is OnStop.AS_TABLE and self.vips.any_visible(self.vips.policies):
            self.awaits_restart = True
        before = self.vips.announcement
        self.vips.stop(keep_table=keep_table)  # may take the local routes out of the announcement
        if before.has_local_routes and not self.vips.announcement.has_local_routes:
            await self.addresses.update(self.vips.announcement, self.routing.settings.own_addresses)
            with log.guard("the routing monitor"):
                await self.routing.wait_withdrawn(map(route_of, before.local.all), "local routes")

    async def withdraw_except(self, remaining: Collection[Address]) -> None:
        """Drain and withdraw all other addresses, and wait until the routing daemon confirms it."""
        withdrawn = [address for address in self.vips.policies if address not in remaining]
        if not withdrawn:
            return
        self.vips.withdraw(withdrawn)
        timeout = self.block.drain_time + self.block.confirm_time + MAX_EVALUATION_INTERVAL
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._wait_invisible(withdrawn), timeout)
        with log.guard("the routing monitor"):
            await self.routing.wait_withdrawn(withdrawn)

    async def _wait_invisible(self, addresses: Collection[Address]) -> None:
        """Wait until none of the addresses is in a state whose route is exported."""
        while self.vips.any_visible(addresses):
            self._announcement_changed.clear()
            self.wake()
            await self._announcement_changed.wait()

    async def _run(self) -> None:
        while True:
            self._needs_evaluation.clear()
            # After an exception, the addresses stay where they are, and the next round tries again.
            with log.attempt("the announcer"):
                await self._evaluate()
            delay = self.vips.next_deadline() - self._clock()
            delay = min(max(delay, MIN_EVALUATION_INTERVAL), MAX_EVALUATION_INTERVAL)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._needs_evaluation.wait(), delay)

    async def _evaluate(self) -> None:
        with self.reporter.report_errors("count connections"):
            await self.connections.update(self.vips.draining_services())
        with self.reporter.report_errors("read the uplinks"):
            await self.uplinks.update(self.routing.sessions)
        router = self.routing.settings
        self.vips.take_probe_result(self._probe.result)
        # As a last resort an address is exported with a lower preference, if the routing daemon can do that.
        has_changed = self.vips.evaluate(
            self.uplinks.availability(), has_last_resort=router.lowers_preference
        )
        is_outdated = has_changed or self.addresses.needs_update
        # `addresses` must also learn each new address of the routing daemon, so that it leaves that alone.
        missing = self.addresses.missing
        if is_outdated or not self.addresses.knows_router(router.own_addresses):
            await self.addresses.update(self.vips.announcement, router.own_addresses)
        if has_changed or self.addresses.missing != missing:
            self._announcement_changed.set()
            self._node.on_change()
            self.routing.poll_soon()
        await self._probe.follow(self.vips.probe_targets)
        await self._write_status(running=True)

    def _vip_rows(self) -> dict[str, Any]:
        """Return the status of the addresses. One that the kernel lacks is never shown as announced."""
        rows = self.vips.status(self.routing.exports)
        missing = rows.keys() & map(str, self.addresses.missing)
        if not missing:
            return rows
        why = ": ".join(filter(None, (NOT_PLACED, self.addresses.error)))
        return rows | {
            name: rows[name] | {"state": VipState.NOT_ANNOUNCED.value, "why": why} for name in missing
        }

    def _local_rows(self) -> list[dict[str, Any]]:
        rows = self.vips.local_status(self.routing.exports)
        if self.addresses.lacks_local_routes:
            return [row | {"state": VipState.NOT_ANNOUNCED.value} for row in rows]
        return rows

    async def _write_status(self, *, running: bool) -> None:
        """Update the status, and write it to the file if it changed."""
        self.status = {
            "running": running,
            "vips": self._vip_rows(),
            "new_services": self.vips.new_services.as_json(),
            "local_routes": self._local_rows(),
            "uplinks": self.uplinks.status(),
            "drains": {name: asdict(drain) for name, drain in self.drains.active(clocks.now()).items()},
            **self.routing.status(),
            "events": list(self.reporter.latest),
        }
        saved = {**self.status, "on_end": asdict(self.left_routes)}
        if self.awaits_restart and not running:
            saved["stop"] = stop_record(self.left_routes, clocks.now())
        # The file is written in the background, so a slow disk delays the announcer only for a moment. The
        # result of the previous write is collected here, and a failed write is repeated.
        write = self._status_write
        has_failed = write is not None and write.error is not None
        if write is not None and write.is_done:
            with self.reporter.report_errors("write the status"):
                write.result()
        if saved != self._written_status or has_failed:
            self._written_status = saved
            content = {**saved, "written_at": clocks.now()}
            self._status_write = stored_files.start_save(self.block.state_directory, STATUS_FILE, content)
        if self._status_write is not None:
            await self._status_write.wait_async(disk.MOMENT if running else disk.STALL_TIME)

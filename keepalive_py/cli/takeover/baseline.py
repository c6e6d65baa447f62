"""Record keepalived's state before a takeover. If our daemon does not reach that state, restore the table."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any, Final, NamedTuple

from keepalive_py.cli.takeover.programs import Running
from keepalive_py.cli.takeover.vrrp_facts import Facts, configured_facts, read_facts
from keepalive_py.client.api import RequestRejected
from keepalive_py.client.blocking import Client
from keepalive_py.config.model import Config
from keepalive_py.daemon.balancer.takeover import recall_from
from keepalive_py.daemon.keepalived_beside import vrrp_sockets
from keepalive_py.dataplane import choose
from keepalive_py.dataplane.fullnat.patched_kernel import is_patched
from keepalive_py.dataplane.interface import Dataplane
from keepalive_py.errors import KeepaliveError
from keepalive_py.health.decision import decide
from keepalive_py.health.lifecycle import start
from keepalive_py.kernel import nft_inventory
from keepalive_py.kernel.namespaces import thread_net
from keepalive_py.net import IPVS, Endpoint
from keepalive_py.plan.desired import desired, place_in, slots
from keepalive_py.plan.diff import diff
from keepalive_py.plan.fwmarks import NO_MARKS, FwmarkSettings, allocate
from keepalive_py.plan.table import ServiceKey, Table
from keepalive_py.pools.members import fill_pools_from_table

__all__ = ["Baseline", "servers_at_weight_zero"]

POLL_INTERVAL: Final = 0.3  # s
# Seconds to wait for the new daemon's first results. The longest timeout of a tracked script is added.
RESULT_TIME: Final = 30.0
FORCE_HINT: Final = "fix the cause, or accept the difference with --force"
MAX_SHOWN: Final = 20  # differences in one message
EVENT_CHECKS: Final = ("FILE_CHECK", "BFD_CHECK")  # They have no result until something happens.


class Difference(NamedTuple):
    """Something in which the new daemon is not, or not yet, where keepalived was."""

    text: str
    # False if the new daemon has no result yet, so that the difference may still go away.
    is_certain: bool


class Baseline:
    """Remembers keepalived's VRRP state and IPVS table, to compare the new daemon with and to undo its
    changes.

    It is created while keepalived runs. `lost` and `table_changes` then describe what will differ. Once
    keepalived is paused, `read_table` is called again. `compare` follows the start of the new daemon, and
    `restore` a failure. All methods raise KeepaliveError and OSError.
    """

    def __init__(self, old: Running, config: Config) -> None:
        self._config = config
        self._namespace = config.global_defs.net_namespace_ipvs
        self._has_ipvs = _has_ipvs()
        # The nftables tables with our names that exist already. `restore` removes only those added later.
        self._initial_nft_tables = self._read_our_nft_tables()
        # keepalived's VRRP state as names with values, such as {"vrrp_script nginx": "GOOD"} (`vrrp_facts`).
        # Empty if keepalived runs no VRRP, and None if it does but has written no dump.
        self.facts: Facts | None = None
        with contextlib.suppress(KeepaliveError):
            self.facts = read_facts(old, config) if vrrp_sockets() else {}
        # The table as keepalived has left it.
        self._table: Table = {}
        # The table that our daemon will write before its first health checks.
        self._wanted: Table = {}
        self.read_table()

    def read_table(self) -> None:
        """Remember the table, and what the configuration makes of it before the first checks."""
        if self._has_ipvs:
            asyncio.run(self._remember_table())

    async def _remember_table(self) -> None:
        async with _open_ipvs(self._config) as ipvs:
            table = dict(await ipvs.read())
            self._table = table
            # Compute what a starting daemon would write. It takes the firewall marks of groups, the members
            # of DNS pools and the health of servers from the table that it finds.
            marks = allocate(self._config, NO_MARKS, table) if ipvs.supports_fwmarks else NO_MARKS
            config = fill_pools_from_table(self._config, table, marks)
            services, _events = start(config, time.monotonic(), recall=recall_from(table, config, marks))
            self._wanted = desired(
                config,
                map(decide, services),
                holds=ipvs.service_options,  # the options of a service that this kernel can store
                marks=marks,
                dataplane=ipvs.name,
                sh_has_fallback=not is_patched(ipvs),
            )

    def lost(self) -> list[str]:
        """Return the VRRP instances, addresses and trackers that keepalived runs and our configuration
        lacks.
        """
        return sorted((self.facts or {}).keys() - configured_facts(self._config))

    def table_changes(self) -> Iterator[str]:
        """Describe what our daemon will change in the table, and the services that it will not manage."""
        # With nothing `owned`, no step deletes a service.
        for step in diff(self._wanted, self._table, owned=frozenset()):
            yield str(step)
        if self._wanted:
            for key in self._table.keys() - self._wanted.keys():
                yield f"{key} is not in the configuration, and gets no checks"

    # ------------------------------------------------------------ comparing

    def compare(self, new: Running, control: str | None) -> None:
        """Wait for the first results of the new daemon, and raise KeepaliveError if they differ.

        `control` is the path of its control socket. Without one, its health checks are not examined.
        """
        client = None
        if control and self._config.virtual_servers:
            client = Client(control)
            _run_all_checks(client)
        deadline = time.monotonic() + RESULT_TIME + self._longest_script_time()
        was_certain = False
        while differences := self._find_differences(new, client):
            certain = sorted(difference.text for difference in differences if difference.is_certain)
            # Fail early only after two readings in a row with certain differences, because one reading can
            # fall between two steps of the daemon.
            is_confirmed = was_certain and bool(certain)
            if is_confirmed or time.monotonic() > deadline:
                texts = certain or [difference.text for difference in differences]
                lines = "".join(f"\n  {text}" for text in texts[:MAX_SHOWN])
                raise KeepaliveError(f"{new.program.name} differs from keepalived; {FORCE_HINT}:{lines}")
            was_certain = bool(certain)
            time.sleep(POLL_INTERVAL)

    def _longest_script_time(self) -> float:
        scripts = self._config.vrrp_scripts.values()
        return max((script.timeout or script.interval for script in scripts), default=0)

    def _find_differences(self, new: Running, client: Client | None) -> list[Difference]:
        differences = [*self._compare_vrrp(new), *self._compare_table()]
        if client is not None:
            differences += _unconfirmed_servers(client)
        return list(dict.fromkeys(differences))

    def _compare_vrrp(self, new: Running) -> Iterator[Difference]:
        if self.facts == {}:  # keepalived ran no VRRP
            return
        facts = read_facts(new, self._config)
        expected = self.facts
        # Without keepalived's dump, its results are unknown, so require that every tracked script succeeds.
        if expected is None:
            expected = {name: "GOOD" for name in facts if name.startswith("vrrp_script ")}
        for name, old_value in expected.items():
            if name.startswith("track_file "):
                facts.setdefault(name, "0")  # That is keepalived's value of a file that does not exist.
            if name not in facts:
                yield Difference(f"{name} has no result, and was {old_value or 'there'}", is_certain=False)
            # An old value of "" only requires that the thing exists.
            elif old_value and facts[name] != old_value:
                new_value = facts[name] or f"not {old_value}"
                yield Difference(f"{name} is {new_value}, and was {old_value}", is_certain=True)

    def _compare_table(self) -> Iterator[Difference]:
        keys = self._table.keys() & self._wanted.keys()
        if not keys:
            return
        table = asyncio.run(self._read_present_table())
        for key in keys:
            before = _servers_with_weight(self._table, key)
            after = _servers_with_weight(table, key)
            for server in before - after:
                yield Difference(f"{server} of {key} no longer gets connections", is_certain=True)
            for server in after - before:
                yield Difference(f"{server} of {key} gets connections, and did not", is_certain=True)

    async def _read_present_table(self) -> Table:
        async with _open_ipvs(self._config) as ipvs:
            return await ipvs.read()

    # ------------------------------------------------------------ undoing

    def restore(self) -> None:
        """Restore the IPVS table as keepalived has left it, and remove the nftables tables that we have
        added.

        keepalived never reads the table again, so it would not notice or repair our changes.
        """
        if self._wanted:
            asyncio.run(self._restore_table())
        added_tables = self._read_our_nft_tables() - self._initial_nft_tables
        if added_tables:
            nft_inventory.remove(added_tables, self._namespace)

    async def _restore_table(self) -> None:
        before = {key: entry for key, entry in self._table.items() if key in self._wanted}
        async with _open_ipvs(self._config) as ipvs:
            steps = diff(before, await ipvs.read(), owned=self._wanted.keys())
            refusals = await ipvs.apply(steps)
        if refusals:
            raise KeepaliveError(f"the kernel refuses `{refusals[0].step}`: restart keepalived")

    def _read_our_nft_tables(self) -> set[nft_inventory.OwnTable]:
        """Return the nftables tables that have one of our names."""
        # There is no generation if nf_tables cannot be used on this host.
        if not self._config.virtual_servers or nft_inventory.generation(self._namespace) is None:
            return set()
        return set(nft_inventory.named(self._namespace))


def servers_at_weight_zero(config: Config) -> list[str]:
    """Return the servers that have weight 0 in the IPVS table, but not in the configuration.

    keepalived adds the entries that it needs, and may leave one that exists as it is. Raises KeepaliveError
    and OSError.
    """

    async def find() -> list[str]:
        async with _open_ipvs(config) as ipvs:
            table = await ipvs.read()
            marks = allocate(config, NO_MARKS, table) if ipvs.supports_fwmarks else NO_MARKS
        names = []
        for vs in config.virtual_servers:
            for slot in slots(vs, config, marks):
                key = slot.service.key
                destinations = table[key].destinations if key in table else {}
                for rs in vs.real_servers:
                    server = place_in(slot, rs.endpoint, rs.forwarding)
                    if rs.weight and server in destinations and not destinations[server].weight:
                        names.append(f"{server} of {key}")
        return names

    return asyncio.run(find()) if config.virtual_servers and _has_ipvs() else []


def _has_ipvs() -> bool:
    """Look in /proc, because opening IPVS would load its module."""
    return (thread_net() / "ip_vs").exists()


@contextlib.asynccontextmanager
async def _open_ipvs(config: Config) -> AsyncIterator[Dataplane]:
    defs = config.global_defs
    dataplane = await choose(
        IPVS, namespace=defs.net_namespace_ipvs, warn=print, marks=FwmarkSettings.of(defs)
    )
    try:
        yield dataplane
    finally:
        await dataplane.close()


def _servers_with_weight(table: Table, key: ServiceKey) -> set[Endpoint]:
    if key not in table:
        return set()
    return {server.endpoint for server in table[key].serving()}


def _run_all_checks(client: Client) -> None:
    """Have the new daemon run its health checks now, and not at their usual time."""
    services = {row["service"] for row in client.get("/v1/servers")["servers"]}
    for service in services:
        with contextlib.suppress(RequestRejected):  # The service has no health checks.
            client.post("/v1/checks/run", service=service)


def _unconfirmed_servers(client: Client) -> Iterator[Difference]:
    """Yield a difference for each health check of a live server that has not passed yet.

    The new daemon starts with the servers in keepalived's table as healthy. So an equal table does not prove
    that its own checks pass.
    """
    suspended = {row["service"] for row in client.get("/v1/services")["services"] if row["suspended"]}
    for server in client.get("/v1/servers")["servers"]:
        if server["alive"] and server["service"] not in suspended:
            yield from _checks_not_passed(server)


def _checks_not_passed(server: dict[str, Any]) -> Iterator[Difference]:
    for check in server["checks"]:
        name = f"{check['kind']} of {server['server']} of {server['service']}"
        last = check["last"]
        if last is None:
            if check["kind"] not in EVENT_CHECKS:
                yield Difference(f"{name} has no result", is_certain=False)
        elif last["result"] != "passed":
            cause = last["detail"] or last["reason"]
            yield Difference(f"{name} is {last['result']}: {cause}", is_certain=True)

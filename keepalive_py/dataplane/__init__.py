"""The dataplanes, which forward the packets: IPVS, nftables and DPVS. `choose` opens one of them.

Each has a *table* of services with their real servers (*destinations*). The daemon changes the table by
*steps*: single commands, such as the addition of a destination.

| module | content |
|---|---|
| `interface` | the interface of all dataplanes: read the table, apply steps, count, flush |
| `capabilities`, `table_limits` | what this kernel and dataplane can do |
| `ipvs`, `ipvs_reader`, `ipvs_socket` | IPVS, over generic netlink |
| `fullnat` | IPVS with source NAT by nf_tables for services with local addresses; the addresses themselves |
| `fwmark`, `fwmark_table` | wraps IPVS to serve a virtual server group by firewall mark (`nftables_ipvs`) |
| `nftables`, `former` | NAT and FULLNAT without IPVS; the change between the two |
| `flows` | counts and deletes the connections of servers in conntrack |
| `access` | lists of clients that are admitted or denied |
| `dpvs`, `dpvs_*` | DPVS, over the HTTP API of its agent |
| `memory` | a table in this process, for embedding, `--dry-run` and tests |
| `step_errors`, `hints`, `step_error_log` | what an errno means for a step, and what the operator can do |
| `writer`, `table_task`, `table_mirror` | what changes the table, its task, and its copy of the table |
| `drift` | changes by other programs |
| `claims`, `table_claim`, `table_managers` | which daemon has which part of the table |
| `service_ownership`, `kernel_settings` | which services are ours; timeouts and sync daemons |

The contract tests (tests/contract) run on every dataplane. A dataplane does not remember what it sent: every
decision starts from what was read back. `read` returns every service once, in any order, and the destinations
of each in the order in which they were added. A dataplane never logs: it returns refusals, or raises
FeatureMissing or KernelError. Only DPVS has settings that cannot be read back, and saves them (see `choose`).

Standards: linux/ip_vs.h, linux/netlink.h, linux/genetlink.h.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final

from keepalive_py.config.blocks.dpvs import DpvsAgent
from keepalive_py.config.model import Config
from keepalive_py.dataplane.fullnat.snat import FullnatSnatDataplane
from keepalive_py.dataplane.fwmark import FwmarkDataplane
from keepalive_py.dataplane.interface import Dataplane
from keepalive_py.dataplane.ipvs_socket import IPVS_FEATURES
from keepalive_py.dataplane.memory import MemoryDataplane
from keepalive_py.dataplane.nftables.dataplane import NftablesDataplane
from keepalive_py.errors import ConfigError, FeatureMissing, KernelError
from keepalive_py.kernel.nft_table import has_table
from keepalive_py.kernel_resources import SERVICES_TABLE
from keepalive_py.net import AUTO, DPVS, IPVS, MEMORY, NFTABLES, DataplaneName
from keepalive_py.plan.fwmarks import FwmarkSettings
from keepalive_py.problem import Problem
from keepalive_py.system import entropy, registry
from keepalive_py.system.log import NO_RESOURCES
from keepalive_py.system.state_directory import StateDirectory

NAMES = tuple(DataplaneName)
# SIGTERM has no effect during this wait, and the systemd unit allows 30 s for a stop.
RANDOM_NUMBERS_TIMEOUT: Final = 20.0  # seconds

# Arguments: the network namespace (None: that of this process), and the agent of DPVS (None: the default).
Factory = Callable[[str | None, DpvsAgent | None], Dataplane]

FACTORIES: Mapping[str, Factory] = {
    IPVS: lambda namespace, agent: _ipvs(namespace),
    MEMORY: lambda namespace, agent: MemoryDataplane(),
    DPVS: lambda namespace, agent: _dpvs(agent),
    NFTABLES: lambda namespace, agent: _nftables(namespace),
}


def _ipvs(namespace: str | None) -> Dataplane:
    return FullnatSnatDataplane(namespace=namespace)


def _nftables(namespace: str | None) -> Dataplane:
    return NftablesDataplane(namespace=namespace)


def in_use(namespace: str | None = None) -> str:
    """Return the name of the dataplane that has the services of the kernel, for a reader without a daemon."""
    # Without the right to look, IPVS would seem empty or missing. Reading nftables reports the true cause.
    return NFTABLES if has_table(SERVICES_TABLE, namespace, if_forbidden=True) else IPVS


def _dpvs(agent: DpvsAgent | None) -> Dataplane:
    """Create a DpvsDataplane. The import is late because few hosts need an HTTP client for their table."""
    from keepalive_py.dataplane.dpvs import DpvsDataplane

    return DpvsDataplane(agent)


def agent_of(config: Config) -> DpvsAgent | None:
    """Return the last `dpvs { }` of a configuration.

    If the configuration has VRRP, `manual_vips` is forced on. Otherwise the virtual addresses would be added
    to DPVS on the backup too, which would then answer ARP for them.
    """
    blocks = config.extensions.get("dpvs", ())
    agent = next((block for block in reversed(blocks) if isinstance(block, DpvsAgent)), None)
    return replace(agent, manual_vips=True) if agent and config.vrrp_instances else agent


async def choose(
    name: str,
    *,
    namespace: str | None = None,
    warn: Callable[[str], None],
    agent: DpvsAgent | None = None,
    marks: FwmarkSettings | None = None,
    state: StateDirectory | None = None,
) -> Dataplane:
    """Open and return the dataplane `name`.

    With `marks`, the dataplane serves groups by fwmark if it can. DPVS saves in `state` the settings that it
    cannot read back. For the name `auto`:

    1. IPVS is tried first. If the kernel has IPVS but we may not use it, that is an error.
    2. If the kernel has no IPVS, nftables is used.
    3. If it has neither, `memory` is used, and `warn` says that no traffic is balanced.

    Raises FeatureMissing, KernelError, and ConfigError for an unknown name.
    """
    if name == DPVS and state:
        dataplane = await _open(name, namespace, agent)
        await dataplane.remember_in(state)  # type: ignore[attr-defined]
        return dataplane
    if name != AUTO:
        return await _with_fwmarks(await _open(name, namespace, agent), namespace, marks, warn)
    try:
        return await _with_fwmarks(await _open(IPVS, namespace, agent), namespace, marks, warn)
    except FeatureMissing as missing:
        # A namespace that cannot be entered does not mean that the kernel has no IPVS.
        if missing.feature not in IPVS_FEATURES:
            raise
        no_ipvs = str(missing)
    try:
        dataplane = await _open(NFTABLES, namespace, agent)
    except (FeatureMissing, KernelError) as error:
        # A lack of resources does not prove that the kernel has no nftables, so do not fall back to `memory`.
        if getattr(error.__cause__ or error, "errno", None) in NO_RESOURCES:
            raise
        warn(f"{no_ipvs}; {error}; services are kept in memory only, NO TRAFFIC IS BALANCED")
        stand_in = MemoryDataplane()
        stand_in.stands_in_because = f"{no_ipvs}; {error}"  # for the diagnosis
        return stand_in
    warn("This kernel has no IPVS: using the nftables dataplane, which has NAT and FULLNAT")
    return dataplane


async def _open(name: str, namespace: str | None, agent: DpvsAgent | None) -> Dataplane:
    if name not in FACTORIES:
        raise ConfigError(f"unknown dataplane {name}, use one of {', '.join(NAMES)}")
    if name == DPVS:
        await _wait_for_random_numbers()
    dataplane = FACTORIES[name](namespace, agent)
    await dataplane.open()
    return dataplane


async def _wait_for_random_numbers() -> None:
    """Wait until the HTTP client can be imported without blocking the event loop. Raises KernelError.

    The import of aiohttp creates TLS contexts, for which OpenSSL waits until the kernel has random numbers.
    """
    try:
        async with asyncio.timeout(RANDOM_NUMBERS_TIMEOUT):
            await entropy.wait_available()
    except TimeoutError:
        raise KernelError("connect to DPVS", errno.EAGAIN, entropy.MISSING) from None


async def _with_fwmarks(
    dataplane: Dataplane, namespace: str | None, marks: FwmarkSettings | None, warn: Callable[[str], None]
) -> Dataplane:
    """Serve groups by fwmark if possible, else by address."""
    if marks is None or dataplane.name != IPVS:
        return dataplane
    with_marks = FwmarkDataplane(dataplane, marks, namespace=namespace)
    try:
        await with_marks.open()
    except (FeatureMissing, KernelError, OSError) as error:
        warn(f"nftables_ipvs: {error}; using one service for each address of a group")
        what = "a group has one service for each address"
        remedy = "load nf_tables, and restart the daemon"
        problem = Problem("setting_substituted", what, "nftables_ipvs", str(error), remedy)
        registry.current().hold(problem.where, [problem])  # shows it in the daemon's status
        return dataplane
    return with_marks

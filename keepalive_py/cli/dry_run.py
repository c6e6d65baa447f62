"""`keepalive-py --dry-run`: print the changes that a start would make to the table."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from pathlib import Path

from keepalive_py.cli.output import print_diagnostics
from keepalive_py.config.model import Config, Forwarding
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import LoadedConfig, load
from keepalive_py.dataplane import agent_of, choose
from keepalive_py.dataplane.capabilities import Capabilities
from keepalive_py.dataplane.fullnat.patched_kernel import forwarder_of, is_patched
from keepalive_py.dataplane.fullnat.sysctl import is_forwarding_off
from keepalive_py.diagnosis.blockers import (
    HostFaults,
    cut_off_servers,
    forwarding_problem,
    translated_families,
)
from keepalive_py.diagnosis.services import services_of
from keepalive_py.errors import KeepaliveError
from keepalive_py.health.decision import decide
from keepalive_py.health.lifecycle import start
from keepalive_py.kernel.host_network import Host
from keepalive_py.kernel.namespaces import run_in
from keepalive_py.net import KERNEL_DATAPLANES
from keepalive_py.plan.desired import desired, removes_idle_servers
from keepalive_py.plan.diff import diff
from keepalive_py.plan.fwmarks import NO_MARKS, FwmarkSettings, allocate
from keepalive_py.plan.steps import Step
from keepalive_py.pools.members import fill_pools_from_table
from keepalive_py.problem import merged
from keepalive_py.system.state_directory import state_directory

EXIT_FATAL = 1
IPVS_MODULE = Path("/sys/module/ip_vs")


def dry_run(options: Options) -> int:
    ready = load(options)
    print_diagnostics(ready.diagnostics, sys.stderr)
    if ready.config is None:
        return ready.exit_status_at_start
    had_ipvs = IPVS_MODULE.exists()
    status = asyncio.run(print_plan(ready, options))
    if IPVS_MODULE.exists() and not had_ipvs:
        print("the kernel module ip_vs was loaded to test the kernel, and stays", file=sys.stderr)
    return status


async def print_plan(ready: LoadedConfig, options: Options) -> int:
    assert ready.config is not None
    try:
        steps, unmet = await plan(ready.config, options)
    except (KeepaliveError, OSError) as error:
        print(f"cannot read the table: {error}", file=sys.stderr)
        return EXIT_FATAL
    for step in steps:
        print(step)
    print(f"{len(steps)} steps", file=sys.stderr)
    for requirement in unmet:
        print(f"some services would not work: {requirement}", file=sys.stderr)
    return EXIT_FATAL if unmet else 0


def nat_requirements(config: Config, dataplane: str) -> list[str]:
    """Return a message for each NAT service that would not work because IP forwarding is off.

    This needs a test of its own, because the kernel accepts such a service without an error.
    """
    if dataplane not in KERNEL_DATAPLANES:
        return []

    def find() -> list[str]:
        off = frozenset(filter(is_forwarding_off, translated_families(config)))
        # Only the servers with one of the `routed_methods` count as cut off.
        faults = HostFaults(forwarding_off=off, routed_methods=frozenset({Forwarding.NAT}))
        with contextlib.closing(Host()) as host:
            services = services_of(config, config.virtual_servers if off else ())
            problems = [
                forwarding_problem(service)
                for service in services
                if cut_off_servers(service, faults, host.is_local)
            ]
        return [f"{problem}, run `{problem.remedy}`" for problem in merged(problems)]

    return run_in(config.global_defs.net_namespace_ipvs, find)


async def plan(config: Config, options: Options) -> tuple[list[Step], list[str]]:
    """Return the steps that a start would apply to the table, and the requirements that the system lacks.

    The steps lead to the table as it is before the first health check. They do not remove services that the
    configuration lacks.
    """
    dataplane = await choose(
        options.dataplane,
        namespace=config.global_defs.net_namespace_ipvs,
        warn=lambda text: print(text, file=sys.stderr),
        agent=agent_of(config),
        marks=FwmarkSettings.of(config.global_defs),
        state=state_directory(options, read_only=True),
    )
    try:
        # With `lvs_flush`, a start empties the table first.
        have = {} if config.global_defs.lvs_flush else await dataplane.read()
        # Groups that are served by a firewall mark keep the marks that they have in the table.
        marks = allocate(config, NO_MARKS, have) if dataplane.supports_fwmarks else NO_MARKS
        # Pools get the members that the table has now; their sources, such as DNS, are not asked.
        config = fill_pools_from_table(config, have, marks)
        # `start` only computes the initial state of each service, and `decide` the weights for that state.
        services, _events = start(config, time.monotonic())
        for service in services:
            # Where weight 0 would lock clients out, such a server is left out of the table.
            service.removes_idle = removes_idle_servers(service.vs, dataplane.name)
        want = desired(
            config,
            map(decide, services),
            holds=dataplane.service_options,  # the optional settings that the dataplane supports
            marks=marks,
            dataplane=dataplane.name,
            sh_has_fallback=not is_patched(dataplane),
        )
        unmet = await dataplane.unmet_requirements(want)
        # Even if the dataplane accepts the table, the host may lack a feature that a service needs.
        unmet = unmet or await Capabilities(forwarder_of(dataplane)).find_harms(config)
        # With no service `owned`, `diff` deletes none.
        return diff(want, have, owned=frozenset()), unmet + nat_requirements(config, dataplane.name)
    finally:
        await dataplane.close()

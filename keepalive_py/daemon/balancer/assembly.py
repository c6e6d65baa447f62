"""Open the dataplane, and put the components of the load balancer among those that every node has."""

from __future__ import annotations

import contextlib

from keepalive_py.config.model import Config
from keepalive_py.daemon.balancer.load_balancer import LoadBalancer
from keepalive_py.daemon.components import Components
from keepalive_py.daemon.on_demand import Snmp
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.ignored_settings import IgnoredSettings
from keepalive_py.daemon.reload.reload_time import ReloadTimeFile
from keepalive_py.daemon.reload.reloader import Reloader
from keepalive_py.daemon.status.problems import BalancerProblems
from keepalive_py.dataplane import AUTO, agent_of, choose
from keepalive_py.dataplane.interface import Dataplane
from keepalive_py.dataplane.ipvs import IpvsDataplane
from keepalive_py.dataplane.kernel_settings import KernelSettings
from keepalive_py.errors import FeatureMissing
from keepalive_py.plan.fwmarks import FwmarkSettings
from keepalive_py.system import log
from keepalive_py.system.state_directory import StateDirectory
from keepalive_py.vrrp.component import VrrpComponent

__all__ = ["add_components", "open_dataplane"]


async def open_dataplane(config: Config, options: Options, state: StateDirectory) -> Dataplane:
    """Raises KeepaliveError, OSError."""
    name = options.dataplane
    if name == AUTO and not options.serve_checkers:  # for the sync daemon, which only IPVS has
        with contextlib.suppress(FeatureMissing):
            ipvs = IpvsDataplane(namespace=config.global_defs.net_namespace_ipvs)
            await ipvs.open()
            return ipvs
        name = "memory"
    return await choose(
        name,
        namespace=config.global_defs.net_namespace_ipvs,
        warn=log.warning if config.virtual_servers else log.logger.debug,
        agent=agent_of(config),
        marks=FwmarkSettings.of(config.global_defs),
        state=state,
    )


def add_components(components: Components, balancer: LoadBalancer, reloader: Reloader) -> None:
    dataplane, vrrp = balancer.writer.dataplane, components.get(VrrpComponent)
    settings = KernelSettings(dataplane)
    vrrp.connect(balancer.event_checks.bfd, lambda: balancer.services, settings.on_vrrp_role)
    components.insert(settings, before=vrrp)
    components.insert(
        balancer.event_checks,
        balancer.overrides,
        balancer.flow_expiry,
        IgnoredSettings(balancer.running, dataplane.service_options),
        before=components.get(ReloadTimeFile),
    )
    components.insert(BalancerProblems(balancer, reloader), before=components.get(Snmp))

"""Find the features of a configuration that this kernel or dataplane cannot provide.

`FEATURES` is the table of such features. The component `Capabilities` tests them against the running host,
and `find_misfits` tests them without asking the kernel. The terms are:

- *forwarder*: what carries the packets, which is a dataplane or a kernel with the FULLNAT patches.
- `Facility`: a part of the kernel, such as eBPF.
- *lack*: the text that says why a feature is impossible, or "" if it is possible. For example:
  "NAT64 does not work with IPVS: it needs DPVS".
- *harm*: a lack from which clients would suffer, such as a missing access list.

A reload that adds a harm is refused. Any other lack is reported as one problem, and the feature's component
does not try to set it up. The kernel is asked at a start and at a reload, and only for the features that the
configuration uses.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from keepalive_py.component import Component
from keepalive_py.config.blocks.toa import Toa
from keepalive_py.config.keywords.forwarding import TRANSLATED
from keepalive_py.config.model import Config, VirtualServer
from keepalive_py.config.pool_change import PoolChange
from keepalive_py.config.reasons import Reason, ReasonKind, reasons_of
from keepalive_py.dataplane import agent_of
from keepalive_py.dataplane.access.policy import Policies
from keepalive_py.dataplane.fullnat.patched_kernel import NAME as PATCHED
from keepalive_py.dataplane.session_rules.wanted import Needs
from keepalive_py.dataplane.table_limits import table_refusals, takes_no_server
from keepalive_py.health.reload import identity
from keepalive_py.kernel import modules
from keepalive_py.kernel.facilities import Facility, find_lack
from keepalive_py.net import DPVS, IPVS, MEMORY, NFTABLES, Family, family_of
from keepalive_py.plan.desired import local_addresses, slots
from keepalive_py.plan.fwmarks import NO_MARKS, allocate
from keepalive_py.problem import Problem
from keepalive_py.system.conditions import Condition

# The real forwarders, with their names for messages. Any other ("memory", "auto") is taken to lack nothing.
TITLES: Final = {IPVS: "IPVS", NFTABLES: "the nftables dataplane", PATCHED: PATCHED, DPVS: "DPVS"}
SPLIT_PERSISTENCE: Final = (
    "in spite of nftables_ipvs, each address and port of a group has its own persistence"
)


@dataclass(frozen=True, slots=True)
class Feature:
    """Something that a configuration can ask for, and that not every host can do.

    - `locations` returns the services of a configuration that use the feature, or "" for the whole node.
    - `needs` has the forwarders that can have the feature, each with what the kernel must provide.
    - `kind` is the kind of problem as which a lack is reported.
    - `serves` is the feature that this one supports. If both are missing, this lack is not reported.
    - `on_dpvs` says what DPVS does instead.

    | `harms_clients` | `kind` | a reload that adds the lack | the lack is reported by |
    |---|---|---|---|
    | yes | set | is refused | `Capabilities` |
    | yes | "" | is refused | the table writer, or the component of the access lists |
    | no | set | passes | `Capabilities` |
    | no | "" | passes | nobody, because the feature has a substitute |
    """

    name: str
    locations: Callable[[Config], Iterable[str]]
    needs: Mapping[str, tuple[Facility, ...]]
    kind: str = ""
    harms_clients: bool = False
    serves: Feature | None = None
    on_dpvs: str = ""


# ------------------------------------------------------------ where a feature is used


def _services(config: Config, users: Iterable[VirtualServer]) -> Iterator[str]:
    """Return the names of their services in the table. A virtual server with a group has several."""
    return (str(slot.service.key) for vs in users for slot in slots(vs, config))


def _services_if(uses: Callable[[VirtualServer, Config], object]) -> Callable[[Config], Iterable[str]]:
    """Return a `Feature.locations` that names the services of each virtual server for which `uses` holds."""
    return lambda config: _services(config, (vs for vs in config.virtual_servers if uses(vs, config)))


def _ipv6_services(config: Config) -> Iterator[str]:
    """Yield the services that need IPv6. The group of an IPv4 virtual server can have such addresses too."""
    for vs in config.virtual_servers:
        if vs.family is Family.INET6 or vs.group is not None:
            keys = (slot.service.key for slot in slots(vs, config))
            yield from (str(key) for key in keys if Family.INET6 in (vs.family, key.family))


def _node_if(uses: Callable[[Config], object]) -> Callable[[Config], Iterable[str]]:
    """Return a `Feature.locations` for a feature of the whole node."""
    return lambda config: [""] if uses(config) else []


def _inserts_toa(config: Config) -> bool:
    has_block = any(isinstance(block, Toa) and block.insert for block in config.extensions.get("toa", ()))
    return has_block and any(vs.local_address_group for vs in config.virtual_servers)


def _has_sync_daemon(config: Config) -> bool:
    instances = config.vrrp_instances.values()
    in_instance = any(instance.sync_daemon_interface for instance in instances)
    return bool(config.global_defs.lvs_sync_daemon) or in_instance


def _is_direct(vs: VirtualServer) -> bool:
    """Return whether any of its servers uses DR or TUN."""
    return any(rs.forwarding not in TRANSLATED for rs in vs.real_servers)


def _nat64_services(config: Config) -> Iterator[str]:
    translating = (vs for vs in config.virtual_servers if vs.has_nat64 and vs.real_servers)
    return (str(slot.service.key) for vs in translating for slot in slots(vs, config) if slot.is_nat64)


def _requires_unknown_route(config: Config) -> bool:
    """Return whether `require_default_route` asks for a route that `dpvs { }` lacks.

    Each service without DR or TUN needs a default route of its own family in that block, whose routes the
    daemon adds before the services. So an IPv6 service with only `route default via 10.0.0.1` gives True.
    """
    if not config.global_defs.require_default_route:
        return False
    agent = agent_of(config)
    routes = agent.routes if agent else ()
    routed = {family_of(route.gateway) for route in routes if route.network.prefixlen == 0}
    translated = (vs for vs in config.virtual_servers if not _is_direct(vs))
    return any(slot.service.key.family not in routed for vs in translated for slot in slots(vs, config))


def _keeps_idle_servers(vs: VirtualServer) -> bool:
    """Return whether it relies on weight 0 to keep the connections of a server that gets no new ones."""
    # A pattern stands for the members of a dynamic pool, which get weight 0 while they leave it.
    return any(rs.inhibit_on_failure or rs.is_backup or rs.is_pattern for rs in vs.real_servers)


def _tunes_linux(config: Config) -> bool:
    settings = config.global_defs
    return bool(settings.expected_sessions or settings.keep_idle_connections or settings.nftables_ipvs)


# ------------------------------------------------------------ the features

# Common values of `Feature.needs`. A forwarder that is not a key cannot have the feature at all. So
# `ANYWHERE | {IPVS: (Facility.NAT,)}` means: with every forwarder, but with IPVS only if the kernel has NAT.
ANYWHERE: Final[dict[str, tuple[Facility, ...]]] = dict.fromkeys(TITLES, ())
IN_LINUX: Final = dict.fromkeys((IPVS, NFTABLES, PATCHED), ())
# The patched IPVS takes its packets before our rules and conntrack see them.
BY_RULES: Final = {IPVS: (Facility.RULES,), NFTABLES: ()}

# `Policies.guarded` has each virtual server that has an access list, with its policy.
ACCESS_LISTS: Final = Feature(
    "an access list",
    locations=lambda config: _services(config, (vs for vs, _ in Policies(config).guarded)),
    needs=BY_RULES,
    harms_clients=True,
)
LIMITS: Final = Feature(
    "`max_connections` or `max_connection_rate`",
    locations=_services_if(lambda vs, _: vs.has_limits),
    needs=BY_RULES,
    kind="limit_missing",
    harms_clients=True,
)
FULLNAT: Final = Feature(
    "FULLNAT",
    locations=_services_if(local_addresses),
    needs=ANYWHERE | {IPVS: (Facility.NAT, Facility.IPVS_CONNTRACK)},
    harms_clients=True,
)
IPV6: Final = Feature(
    "IPv6",
    locations=_ipv6_services,
    needs=ANYWHERE | dict.fromkeys((IPVS, PATCHED), (Facility.IPVS_IPV6,)),
    harms_clients=True,
)
OBSERVING: Final = Feature(
    "`observe_clients`",
    locations=_services_if(lambda vs, _: vs.observe_clients),
    needs=IN_LINUX,
    kind="clients_unobserved",
)
HANDSHAKE_RULES: Final = Feature(
    "counting handshakes",
    locations=OBSERVING.locations,
    needs={IPVS: (Facility.RULES, Facility.FIB), NFTABLES: ()},
)
RELAYED_CHECKS: Final = Feature(
    "`check_via_service` with DR or TUN",
    locations=_services_if(lambda vs, _: vs.check_via_service and _is_direct(vs)),
    needs=ANYWHERE | dict.fromkeys((IPVS, PATCHED, DPVS), (Facility.QUEUE,)),
    kind="check_not_via_service",
)
RELAYED_PROBES: Final = Feature(
    "probing the virtual address of a DR or TUN server",
    locations=_services_if(lambda vs, _: vs.observe_clients and _is_direct(vs)),
    needs=RELAYED_CHECKS.needs,
    kind=RELAYED_CHECKS.kind,
    serves=HANDSHAKE_RULES,
)
TOA_INSERT: Final = Feature(
    "`toa { insert }`",
    locations=_node_if(_inserts_toa),
    needs=ANYWHERE | dict.fromkeys((IPVS, NFTABLES), (Facility.EBPF,)),
    kind="toa_not_inserted",
)
REPLICATION: Final = Feature(
    "`session_replication`",
    locations=_node_if(lambda config: config.extensions.get("session_replication")),
    needs=BY_RULES,
    kind="not_implemented",
)
FLOWTABLE: Final = Feature(
    "`flowtable`",
    locations=_node_if(lambda config: config.extensions.get("flowtable")),
    needs={NFTABLES: (Facility.FLOWTABLE,)},
    kind="flowtable_unused",
)
SYNC_DAEMON: Final = Feature(
    "`lvs_sync_daemon`",
    locations=_node_if(_has_sync_daemon),
    needs={IPVS: (), PATCHED: ()},
    kind="sync_daemon_off",
)
TIMEOUTS: Final = Feature(
    "`lvs_timeouts`",
    locations=_node_if(lambda config: config.global_defs.lvs_timeouts),
    needs=IN_LINUX,
    kind="timeouts_not_set",
)
NAT64: Final = Feature(
    "NAT64", locations=_nat64_services, needs={DPVS: ()}, kind="not_implemented", harms_clients=True
)
LOCAL_CHECKS: Final = Feature(
    "`check_from_local_address`",
    locations=_services_if(lambda vs, _: vs.check_from_local_address),
    needs=IN_LINUX,
    kind="not_implemented",
    harms_clients=True,
    on_dpvs="the local addresses belong to DPVS, so Linux cannot send checks from them",
)
DEFAULT_ROUTE: Final = Feature(
    "`require_default_route`",
    locations=_node_if(_requires_unknown_route),
    needs=IN_LINUX,
    kind="not_implemented",
    on_dpvs="its agent lists no routes, so it needs `route default via GATEWAY` in dpvs { }",
)
IDLE_SERVERS: Final = Feature(
    "keeping the connections of an inhibited, standby or leaving server in a persistent service",
    locations=_services_if(lambda vs, _: vs.persistence_timeout and _keeps_idle_servers(vs)),
    needs=IN_LINUX,
    kind="not_implemented",
    on_dpvs="they are reset, and their clients get another server",
)
MOVING_FLOWS: Final = Feature(
    "`lvs_move_flows`",
    locations=_services_if(
        lambda vs, _: vs.moves_flows and not (vs.persistence_timeout or vs.expire_quiescent_conn)
    ),
    needs=IN_LINUX,
    kind="not_implemented",
    on_dpvs="flows stay with a failed server unless their service has `expire_quiescent_conn`",
)
BOUND_ADDRESSES: Final = Feature(
    "`vip_bind_dev`",
    locations=_services_if(lambda vs, _: vs.vip_device),
    needs=IN_LINUX,
    kind="not_implemented",
    on_dpvs="it needs `vip_device` in dpvs { }",
)
LINUX_TUNING: Final = Feature(
    "`expected_sessions`, `keep_idle_connections` or `nftables_ipvs`",
    locations=_node_if(_tunes_linux),
    needs=IN_LINUX,
    kind="not_implemented",
    on_dpvs="its packets do not pass Linux",
)
FEATURES: Final = (
    NAT64, LOCAL_CHECKS, DEFAULT_ROUTE, IDLE_SERVERS, MOVING_FLOWS, BOUND_ADDRESSES, LINUX_TUNING,
    ACCESS_LISTS, FULLNAT, IPV6, OBSERVING, HANDSHAKE_RULES, RELAYED_CHECKS, RELAYED_PROBES, TOA_INSERT,
    REPLICATION, FLOWTABLE, SYNC_DAEMON, TIMEOUTS, LIMITS,
)  # fmt: skip


# ------------------------------------------------------------ tests against this host


class Capabilities(Component):
    """Tells reloads and other components which features this host lacks, and reports them as problems.

    `forwarder` is what `forwarder_of` returns. The forwarder `memory` carries no traffic, and lacks nothing.
    """

    name = "capabilities"

    def __init__(self, forwarder: str = MEMORY) -> None:
        self.forwarder = forwarder
        self._config = Config()
        # A cache of the facilities that the kernel has. A missing facility is not cached, because its module
        # may be installed later.
        self._known_facilities: set[Facility] = set()
        self._lacks: dict[str, str] = {}  # of `_config`, by the name of the feature
        self._condition = Condition()  # the problems that are `set` here appear in the daemon's status

    def lack(self, feature: Feature) -> str:
        """Return why a feature of the running configuration is impossible, or ""."""
        return self._lacks.get(feature.name, "")

    def lack_of_forwarder(self, feature: Feature) -> str:
        """Return the part of `lack` that is known without the kernel and the configuration."""
        if self.forwarder not in TITLES or self.forwarder in feature.needs:
            return ""
        if self.forwarder == DPVS and feature.on_dpvs:
            return f"{feature.name} does not work with DPVS: {feature.on_dpvs}"
        others = " or ".join(TITLES[forwarder] for forwarder in feature.needs)
        kernel = " on a standard kernel" if self.forwarder == PATCHED and IPVS in feature.needs else ""
        return f"{feature.name} does not work with {TITLES[self.forwarder]}: it needs {others}{kernel}"

    async def review_reload(self, config: Config) -> list[Reason]:
        """Return the reasons against a reload.

        A harm that the running configuration has already does not count.
        """
        harms = await self.find_harms(config)
        known = set(await self.find_harms(self._config)) if harms else ()
        losses = [Reason(ReasonKind.HOST_LOSS, harm) for harm in harms if harm not in known]
        return losses + reasons_of(ReasonKind.OUTAGE, *await self._find_outages(config))

    async def _find_outages(self, config: Config) -> list[str]:
        """Return the running services that would serve no client."""
        serverless = await self._find_serverless(config)
        if not serverless:
            return []
        serving = set(_services(self._config, self._config.virtual_servers))
        serving.difference_update(await self._find_serverless(self._config))
        return [service for service in dict.fromkeys(serverless) if service in serving]

    async def _find_serverless(self, config: Config) -> list[str]:
        """Return the services that would get no server under `config`.

        There are two causes: the service's access list cannot be installed, or `config` replaces all its
        servers with servers that the forwarder refuses.
        """
        lack = await self._find_lack(ACCESS_LISTS, config)
        # `policy.fault` says why the lists of this one service cannot be installed.
        unguarded = (vs for vs, policy in Policies(config).guarded if lack or policy.fault)
        serverless = list(_services(config, unguarded))
        if self.forwarder not in TITLES:
            return serverless
        running = {identity(vs): vs for vs in self._config.virtual_servers}
        for vs in config.virtual_servers:
            before = running.get(identity(vs))
            if before is not None and _replaces_all_servers(before, vs):
                emptied = (slot for slot in slots(vs, config) if takes_no_server(vs, slot, self.forwarder))
                serverless += (str(slot.service.key) for slot in emptied)
        return serverless

    async def find_harms(self, config: Config) -> list[str]:
        """Return each service that this host cannot run, with the feature and what it needs."""
        harms = list(table_refusals(config, self.forwarder))
        for feature in FEATURES:
            if not feature.harms_clients:
                continue
            lack = await self._find_lack(feature, config)
            if lack:
                harms += (f"{where}: {lack}" for where in feature.locations(config))
        if self.forwarder in (IPVS, PATCHED):
            harms += await _find_missing_modules(config)
        return harms

    async def prepare(self, config: Config) -> None:
        """Find the lacks of `config`, and report those that have a kind of problem."""
        asked = [feature for feature in FEATURES if not _is_reported_by_writer(feature)]
        self._lacks = {feature.name: await self._find_lack(feature, config) for feature in asked}
        self._config = config
        self._condition.set(problem for feature in asked for problem in self._problems_of(feature))

    async def prepare_pools(self, change: PoolChange) -> None:
        """Update the lacks of the features whose locations a change of real servers has altered."""
        self._config = change.config
        asked = [feature for feature in FEATURES if not _is_reported_by_writer(feature)]
        altered = [feature for feature in asked if change.alters(partial(_locations_of, feature))]
        for feature in altered:
            self._lacks[feature.name] = await self._find_lack(feature, change.config)
        if altered:
            self._condition.set(problem for feature in asked for problem in self._problems_of(feature))

    def _problems_of(self, feature: Feature) -> list[Problem]:
        lack = self.lack(feature)
        is_useless = feature.serves is not None and self.lack(feature.serves)
        if not feature.kind or not lack or is_useless:
            return []
        remedy = "remove it; or provide that, and reload"
        return [
            Problem(feature.kind, lack, where, remedy=remedy) for where in feature.locations(self._config)
        ]

    async def _find_lack(self, feature: Feature, config: Config) -> str:
        if self.forwarder not in TITLES or not _is_used(feature, config):
            return ""
        if lack := self.lack_of_forwarder(feature):
            return lack
        for facility in feature.needs[self.forwarder]:
            if facility not in self._known_facilities:
                namespace = config.global_defs.net_namespace_ipvs
                evidence = await asyncio.to_thread(find_lack, facility, namespace)
                if evidence:
                    return f"{feature.name} needs {facility.value}; {evidence}"
                # "" proves that the facility is there. None means that the test was inconclusive: the feature
                # is then tried, and the test is repeated next time.
                if evidence is not None:
                    self._known_facilities.add(facility)
        return ""


def _locations_of(feature: Feature, config: Config) -> list[str]:
    return list(feature.locations(config))


def _is_used(feature: Feature, config: Config) -> bool:
    return next(iter(feature.locations(config)), None) is not None


def _is_reported_by_writer(feature: Feature) -> bool:
    """Return whether a lack of the feature makes the dataplane refuse the service.

    The table writer reports such a refusal, so `prepare` need not ask the kernel for the feature. Access
    lists are the exception, because their component reads `Capabilities.lack`.
    """
    return feature.harms_clients and not feature.kind and feature is not ACCESS_LISTS


def _replaces_all_servers(before: VirtualServer, after: VirtualServer) -> bool:
    if before is after or not after.real_servers:
        return False
    old_servers = {rs.endpoint for rs in before.real_servers}
    return old_servers.isdisjoint(rs.endpoint for rs in after.real_servers)


async def _find_missing_modules(config: Config) -> list[str]:
    """Return the services whose scheduler or persistence engine is not installed, with the module."""
    users: dict[str, list[VirtualServer]] = {}
    for vs in config.virtual_servers:
        users.setdefault(vs.scheduler, []).append(vs)
        if vs.persistence_timeout and vs.persistence_engine:
            users.setdefault(f"pe_{vs.persistence_engine}", []).append(vs)
    harms: list[str] = []
    for name, virtual_servers in users.items():
        # "none" asks for a service without a scheduler, which needs no module.
        if name != "none" and await _lacks_module(f"ip_vs_{name}"):
            lack = f"`{name.removeprefix('pe_')}` needs the module ip_vs_{name}, which this kernel lacks"
            harms += (f"{where}: {lack}" for where in _services(config, virtual_servers))
    return harms


async def _lacks_module(name: str) -> bool:
    """Return whether a kernel module is known to be missing.

    If modprobe does not even know `ip_vs`, as in a container, its answer about other modules proves nothing.
    """
    return modules.may_need_loading(name) and not await modules.exists(name) and await modules.exists("ip_vs")


# ------------------------------------------------------------ tests without the kernel


def splits_persistence(vs: VirtualServer, config: Config) -> bool:
    """Return whether the virtual server relies on one mark for its group, which only IPVS gets."""
    has_marks = vs.persistence_timeout and config.global_defs.nftables_ipvs is not None
    return bool(has_marks) and len(list(slots(vs, config))) > 1


class Misfits(NamedTuple):
    """The parts of a configuration that a forwarder cannot run, each as a message."""

    refused_services: list[str]
    unused_features: list[str]


def find_misfits(config: Config, forwarder: str) -> Misfits:
    """Return what is known without the kernel. The `forwarder` may be "auto"."""
    refused = list(table_refusals(config, forwarder))
    unused: list[str] = []
    capabilities = Capabilities(forwarder)
    for feature in FEATURES:
        lack = capabilities.lack_of_forwarder(feature)
        if lack and feature.harms_clients:
            refused += (f"{where}: {lack}" for where in feature.locations(config))
        elif lack and feature.kind and not feature.serves:
            unused += (f"{where}: {lack}" if where else lack for where in feature.locations(config))
    return Misfits(refused, unused + _find_ineffective_combinations(config, forwarder))


def _find_ineffective_combinations(config: Config, forwarder: str) -> list[str]:
    """Return the features that another setting, or the kind of their service, weakens or disables."""
    unused: list[str] = []
    if _is_used(FLOWTABLE, config) and _is_used(REPLICATION, config):
        unused.append("`flowtable` has no effect beside `session_replication`, which must see each packet")
    if forwarder != DPVS and any(vs.syn_proxy for vs in config.virtual_servers):
        # Plan the rules as a starting daemon would, to learn which services get no SYN proxy.
        marks = NO_MARKS if forwarder == NFTABLES else allocate(config, NO_MARKS, {})
        keys = Needs(config, marks, in_ipvs=forwarder != NFTABLES).not_proxied
        lack = "on a standard kernel, `syn_proxy` needs FNAT by address and port"
        unused += (f"{key}: {lack}" for key in keys)
    if forwarder == NFTABLES:
        splitting = (vs for vs in config.virtual_servers if splits_persistence(vs, config))
        if first := next(_services(config, splitting), None):
            unused.append(f"{first}: {SPLIT_PERSISTENCE}")
    if forwarder == IPVS and config.global_defs.nftables_unowned and Policies(config).guarded:
        unused.append("with `nftables_unowned`, a firewall reload lifts the access lists for a moment")
    return unused

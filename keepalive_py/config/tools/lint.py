"""The rules of `keepalive-ctl config lint`: settings that are valid, but probably mistakes. Pure.

keepalived accepts these settings silently. Each rule examines the model, and yields a warning that says what
will happen. The rules in `RULES` run for each virtual server; the others examine the whole configuration.

`vs.primaries` are the real servers that are not backups. A `dns_pool` is a single entry among the real
servers (`rs.is_pattern`). Its members are unknown here, so with `vs.has_dns_pools` the servers cannot be
counted. `check.identity()` is a tuple of the check's kind and what it tests, without its interval.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Final

from keepalive_py.config.blocks.bgp_announcer import BgpAnnouncer
from keepalive_py.config.blocks.check import CheckConfig, NetworkCheckConfig
from keepalive_py.config.blocks.toa import Toa
from keepalive_py.config.blocks.virtual_server_group import LocalSpan
from keepalive_py.config.keywords.forwarding import Forwarding
from keepalive_py.config.language.diagnostics import Diagnostic, Severity, Span
from keepalive_py.config.language.spelling import nearest
from keepalive_py.config.missing_rule import addresses_of
from keepalive_py.config.model import Config, RealServer, SchedulerFlag, VirtualServer
from keepalive_py.config.tools.diff import service_title
from keepalive_py.config.vrrp_trackers import WEIGHT_ADVICE, effective_trackers
from keepalive_py.config.weight_factor import MAX_MULTIPLIED, SCALED_SCHEDULERS, weight_factor
from keepalive_py.net import Address, Protocol

__all__ = ["RULES", "lint", "lint_across_services", "lint_service", "notes"]

Rule = Callable[[Config, VirtualServer], Iterator[Diagnostic]]

# Schedulers of ip_vs that use the value of a weight, and not only whether it is 0 (ipvsadm(8)).
WEIGHING: Final = frozenset({"wrr", "wlc", "sed", "nq", "lblc", "lblcr", "fo", "ovf", "mh", "twos", "sh"})
MAX_STEPS: Final = 10  # of a slow start
# The seconds after which a router reports that a host does not answer ARP.
ARP_TIMEOUT: Final = 3.0
SHORTEST_INTERVAL: Final = 0.2  # s


def lint(config: Config) -> list[Diagnostic]:
    """Return the warnings of all rules."""
    of_services = (warning for vs in config.virtual_servers for warning in lint_service(config, vs))
    return [*of_services, *lint_across_services(config)]


def lint_service(config: Config, vs: VirtualServer) -> list[Diagnostic]:
    return [warning for rule in RULES for warning in rule(config, vs)]


def lint_across_services(config: Config) -> list[Diagnostic]:
    return [
        *_same_service_twice(config),
        *_uneven_across_services(config),
        *_addresses_without_rule(config),
        *_addresses_outside_prefixes(config),
        *_misspelt_modules(config),
    ]


def notes(config: Config) -> Iterator[Diagnostic]:
    """Yield what is worth knowing, but must not fail a pipeline that requires `lint` to find nothing."""
    for vs in config.virtual_servers:
        for note in _agent_without_steps(vs):  # its `drain` and `down` work at any weight
            yield replace(note, severity=Severity.NOTE)
    for instance in config.vrrp_instances.values():
        for tracker in effective_trackers(instance, config) if instance.nopreempt else ():
            if tracker.weight and tracker.kind != "file":  # the value of a file can also cause a fault
                summary = f"with nopreempt, the weight of {tracker.kind} `{tracker.name}` moves no address"
                note = _warning("weight-with-nopreempt", summary, instance.where, WEIGHT_ADVICE)
                yield replace(note, severity=Severity.NOTE)


def _warning(code: str, summary: str, where: Span | None, *notes: str) -> Diagnostic:
    # `loses` would mean that a part of the file is ignored.
    return Diagnostic(Severity.WARNING, code, summary, subject=where, notes=notes, loses=False)


def _unreachable_quorum(_: Config, vs: VirtualServer) -> Iterator[Diagnostic]:
    total = sum(rs.weight for rs in vs.primaries)
    if vs.quorum + vs.hysteresis > total and not vs.has_dns_pools:
        yield _warning(
            "quorum-out-of-reach",
            f"quorum {vs.quorum} and hysteresis {vs.hysteresis} are more than all weights together ({total})",
            vs.where,
            "the quorum can never be gained",
        )


def _no_checks(_: Config, vs: VirtualServer) -> Iterator[Diagnostic]:
    unchecked = [rs for rs in vs.real_servers if not rs.checks]
    for rs in unchecked:
        yield _warning("no-check", f"real server {rs.label} has no check", rs.where, "it is always up")


def _very_short_interval(_: Config, vs: VirtualServer) -> Iterator[Diagnostic]:
    for rs, check in _checks(vs):
        if check.delay_loop < SHORTEST_INTERVAL:
            yield _warning(
                "hectic-check",
                f"{check.KIND} of {rs.label} runs every {check.delay_loop:g} s",
                check.where or rs.where,
                "`delay_loop` is in seconds",
            )


def _sibling_checked(_: Config, vs: VirtualServer) -> Iterator[Diagnostic]:
    """Warn if a server's checks go to another server of the pool, and none goes to the server itself.

    A copied block has often kept the `connect_ip` of the original."""
    addresses = {rs.endpoint.address for rs in vs.real_servers}
    for rs in vs.real_servers:
        checks = [check for check in rs.checks if isinstance(check, NetworkCheckConfig)]
        if rs.is_pattern or any(check.target.address == rs.endpoint.address for check in checks):
            continue
        for check in checks:
            if check.target.address in addresses:
                yield _warning(
                    "sibling-checked",
                    f"{check.KIND} of {rs.label} goes to {check.target.address}, another real server",
                    check.where or rs.where,
                    "its own failure goes unnoticed: correct `connect_ip`, or remove that line",
                )


def _fullnat_and_local_addresses(_: Config, vs: VirtualServer) -> Iterator[Diagnostic]:
    fullnat = any(rs.forwarding is Forwarding.FNAT for rs in vs.real_servers)
    if fullnat and vs.local_address_group is None:
        yield _warning(
            "fullnat-without-addresses",
            "FNAT without local addresses",
            vs.where,
            "real servers see the client's address, as with NAT: give it a `laddr_group_name`",
        )
    if not fullnat and vs.local_address_group is not None:
        yield _warning(
            "addresses-without-fullnat",
            f"local_address_group {vs.local_address_group} is not used: no real server is FNAT",
            vs.where,
        )


def _unbound_sources(config: Config, vs: VirtualServer) -> Iterator[Diagnostic]:
    group = config.local_address_groups.get(vs.local_address_group or "")
    if group is None or not vs.check_from_local_address:
        return
    # Only a `LocalSpan` names an interface, to which the daemon adds the addresses.
    unbound = [span for span in group.addresses if not isinstance(span, LocalSpan)]
    if unbound:
        yield _warning(
            "checks-from-unbound-addresses",
            f"checks leave from {', '.join(map(str, unbound))}, which no line of the group has bound",
            vs.where,
            f"name an interface in local_address_group {group.name} (`lo` will do), or bind them yourself",
        )


def _udp_unchecked(_: Config, vs: VirtualServer) -> Iterator[Diagnostic]:
    if vs.protocol is not Protocol.UDP or not vs.has_protocol:
        return
    for rs in vs.real_servers:
        # OVER_UDP: the check sends datagrams. TESTS_UDP: it suits UDP anyway, as a script does.
        if rs.checks and not any(check.OVER_UDP or check.TESTS_UDP for check in rs.checks):
            kinds = {check.KIND for check in rs.checks}
            yield _warning(
                "udp-checked-by-tcp",
                f"{', '.join(sorted(kinds))} says nothing of the UDP service of {rs.label}",
                rs.where,
                "UDP_CHECK with `require_reply`, DNS_CHECK or MISC_CHECK ask the service itself",
            )


def _silence_too_short(_: Config, vs: VirtualServer) -> Iterator[Diagnostic]:
    for rs, check in _checks(vs):
        # A UDP check without `require_reply` (None) passes if nothing comes back. Other checks lack the
        # attribute; the default `()` only has to differ from None.
        takes_silence = getattr(check, "require_reply", ()) is None
        if takes_silence and isinstance(check, NetworkCheckConfig) and check.connect_timeout <= ARP_TIMEOUT:
            yield _warning(
                "udp-timeout-short",
                f"{check.KIND} of {rs.label} passes after {check.connect_timeout:g} s of silence",
                check.where or rs.where,
                f"a router reports a dead host after {ARP_TIMEOUT:g} s: wait longer, or `require_reply`",
            )


def _clients_stay(config: Config, vs: VirtualServer) -> Iterator[Diagnostic]:
    """Warn of settings with which the clients of a failed server are not moved to another server."""
    checked = [rs for rs in vs.real_servers if rs.checks]
    if config.global_defs.lvs_move_flows or not checked:
        return
    inhibits = any(rs.inhibit_on_failure for rs in checked)
    flags = vs.scheduler_flags
    if vs.is_udp_only(config.members_of(vs)) and SchedulerFlag.ONE_PACKET not in flags:
        summary = "flows of UDP stay with a server that has failed"
    elif inhibits and vs.persistence_timeout:
        summary = "with inhibit_on_failure, persistent clients return to a server that has failed"
    elif inhibits and vs.scheduler == "dh":
        summary = f"with inhibit_on_failure, {vs.scheduler} refuses the clients of a server that has failed"
    else:
        return
    yield _warning(
        "clients-stay", summary, vs.where, "`lvs_move_flows` in global_defs moves them to other servers"
    )


def _sorry_is_real(_: Config, vs: VirtualServer) -> Iterator[Diagnostic]:
    if vs.sorry_server is not None and any(rs.endpoint == vs.sorry_server.endpoint for rs in vs.real_servers):
        yield _warning(
            "sorry-is-real",
            f"sorry server {vs.sorry_server.endpoint} is a real server too",
            vs.sorry_server.where,
        )


def _all_weights_zero(_: Config, vs: VirtualServer) -> Iterator[Diagnostic]:
    if vs.real_servers and all(rs.weight == 0 for rs in vs.real_servers):
        yield _warning("no-weight", "every real server has weight 0: nothing is balanced", vs.where)


def _uneven_intervals(_: Config, vs: VirtualServer) -> Iterator[Diagnostic]:
    for rs in vs.real_servers:
        intervals = defaultdict(set)
        for check in rs.checks:
            intervals[check.identity()].add(check.delay_loop)
        for identity, delays in intervals.items():
            if len(delays) > 1:
                shown = " and ".join(f"{delay:g} s" for delay in sorted(delays))
                yield _warning(
                    "same-check-twice",
                    f"{identity[0]} of {rs.label} is there twice, every {shown}",
                    rs.where,
                )


def _checks_without_effect(_: Config, vs: VirtualServer) -> Iterator[Diagnostic]:
    """Warn if `depool_threshold` keeps every server in the pool.

    The number of servers to keep is rounded up. For example, 70% of 3 servers is 2.1, so all 3 stay."""
    size = sum(rs.weight > 0 for rs in vs.primaries)
    if vs.depool_threshold and not vs.has_dns_pools and size * vs.depool_threshold > 100 * (size - 1):
        yield _warning(
            "checks-without-effect",
            f"depool_threshold {vs.depool_threshold}% of {size} servers: checks never take one out",
            vs.where,
        )


def _idle_sorry_server(_: Config, vs: VirtualServer) -> Iterator[Diagnostic]:
    """Warn if `depool_threshold` keeps so much weight in the pool that the quorum is never lost.

    Servers that are kept although they have failed count for the quorum. The calculation assumes the worst
    case, in which those are the servers with the lowest weights."""
    weights = sorted(rs.weight for rs in vs.primaries if rs.weight)
    kept_count = (len(weights) * vs.depool_threshold + 99) // 100  # rounded up
    kept_weight = sum(weights[:kept_count])
    if vs.sorry_server is not None and kept_weight and kept_weight >= vs.quorum - vs.hysteresis:
        yield _warning(
            "idle-sorry-server",
            f"depool_threshold {vs.depool_threshold}% leaves a quorum: the sorry server never serves",
            vs.sorry_server.where or vs.where,
            "servers that are kept although down count for the quorum",
        )


def _slow_start_without_steps(_: Config, vs: VirtualServer) -> Iterator[Diagnostic]:
    if not vs.slow_start:
        return
    if vs.scheduler not in WEIGHING:
        yield _warning(
            "slow-start-unweighed",
            f"slow_start has no effect with lb_algo {vs.scheduler}, which does not look at weights",
            vs.where,
        )
    elif vs.scheduler in (*SCALED_SCHEDULERS, "mh"):
        if fixed := _servers_of_weight_one(vs):
            summary = f"slow_start cannot reduce the weight 1 of {fixed[0].label}"
            yield _warning("slow-start-in-few-steps", summary, vs.where, _weight_advice(vs))
    elif any(0 < rs.weight < MAX_STEPS for rs in vs.real_servers):
        yield _warning(
            "slow-start-in-few-steps",
            f"slow_start has {MAX_STEPS} steps, and a weight below {MAX_STEPS} has fewer (1: none)",
            vs.where,
            _weight_advice(vs),
        )


def _agent_without_steps(vs: VirtualServer) -> Iterator[Diagnostic]:
    with_agent = [rs for rs in vs.real_servers if any(check.KIND == "AGENT_CHECK" for check in rs.checks)]
    if not with_agent or vs.scheduler not in WEIGHING:
        return
    for rs in _servers_of_weight_one(vs):
        if rs in with_agent:
            summary = f"the percentage of an agent cannot reduce the weight 1 of {rs.label}"
            yield _warning("agent-without-steps", summary, rs.where, _weight_advice(vs))
            return


def _servers_of_weight_one(vs: VirtualServer) -> list[RealServer]:
    """Return the servers that have weight 1 in the table, although a slow start or an agent is in use."""
    weights = [rs.weight for rs in vs.real_servers]
    if vs.scheduler in SCALED_SCHEDULERS and weight_factor(weights, max(weights, default=0)) > 1:
        return []
    return [rs for rs in vs.real_servers if rs.weight == 1]


def _weight_advice(vs: VirtualServer) -> str:
    if vs.scheduler in SCALED_SCHEDULERS:
        return f"no weight is multiplied beyond {MAX_MULTIPLIED}: raise this one, or lower the largest"
    if vs.scheduler in ("sh", "mh"):
        return "use wrr or wlc; with a hash, larger weights would also move the clients of other servers"
    return "use larger weights, or wrr or wlc, whose weights the daemon multiplies"


def _damping_too_short(_: Config, vs: VirtualServer) -> Iterator[Diagnostic]:
    """Warn if flap damping can never take effect.

    Each failure adds 1 to a penalty, and damping begins at 3. Between two failures the server must recover,
    which takes `rise` checks. If the penalty halves within two such pauses, it is below 3 at each recovery.
    """
    pauses = [check.delay_loop * check.rise for _, check in _checks(vs)]
    if vs.damping_half_life and pauses and vs.damping_half_life < 2 * min(pauses):
        yield _warning(
            "damping-too-short",
            f"damping_half_life {vs.damping_half_life:g} s is short beside checks every {min(pauses):g} s",
            vs.where,
            "the penalty of a failure decays before the server can fail again",
        )


def _uneven_across_services(config: Config) -> Iterator[Diagnostic]:
    """Equal checks of one server in several services run only once, at the shortest of their intervals. So
    different intervals are rarely intended."""
    first: dict[object, tuple[VirtualServer, RealServer, CheckConfig]] = {}
    reported: set[object] = set()
    for vs in config.virtual_servers:
        for rs, check in _checks(vs):
            subject = (rs.endpoint, check.identity())
            other, _, known = first.setdefault(subject, (vs, rs, check))
            if other is vs or known.delay_loop == check.delay_loop or subject in reported:
                continue
            reported.add(subject)
            location = f" (line {known.where.line})" if known.where is not None else ""
            yield _warning(
                "uneven-intervals",
                f"{check.KIND} of {rs.label} runs every {check.delay_loop:g} s here and every"
                f" {known.delay_loop:g} s in {service_title(other)}{location}",
                check.where or rs.where,
            )


def _same_service_twice(config: Config) -> Iterator[Diagnostic]:
    seen: dict[object, VirtualServer] = {}
    for vs in config.virtual_servers:
        if vs.group is not None:  # its addresses are in a virtual_server_group
            continue
        identity = vs.identity
        if identity in seen:
            first = seen[identity].where
            summary = "the same virtual server"
            if first:
                summary += f" as in {first.file}:{first.line}"
            yield _warning(
                "same-service-twice",
                summary,
                vs.where,
                "the first decides the settings; a real server is in the table while either block has "
                "it in its pool",
            )
        seen.setdefault(identity, vs)


def _addresses_without_rule(config: Config) -> Iterator[Diagnostic]:
    """Warn if the failure of one virtual server can withdraw an address that other virtual servers use too.

    The default, `rule auto`, groups the virtual servers of an address by `name`; the unnamed ones are one
    group. The address is announced while at least one group works fully. If port 80 fails and 443 works:

        name of 80   name of 443   the address
        (none)       (none)        may be withdrawn: the only group has a failure
        web          web           may be withdrawn, for the same reason
        web          shop          stays announced: the group `shop` works

    In the first two cases, a routing daemon that is set up for it keeps the route, with a low preference.
    That setup is certain only if its file is rendered from this block (`describes_routing_daemon`)."""
    for block in config.extensions.get("bgp_announcer", ()):
        if (
            not isinstance(block, BgpAnnouncer)
            or block.rule.at_least is not None  # a rule other than `auto`
            or block.describes_routing_daemon
        ):
            continue
        vip_addresses = {vip.address for vip in block.vips}
        # The block's rule does not matter for a `vip` that has its own, or depends on only one service.
        exempt = {vip.address for vip in block.vips if vip.rule is not None or len(vip.services) == 1}
        for address, names in _names_by_address(config).items():
            is_announced = address in vip_addresses or any(address in prefix for prefix in block.prefixes)
            has_group_of_several = len(set(names)) < len(names)
            if is_announced and address not in exempt and has_group_of_several:
                yield _warning(
                    "address-without-rule",
                    f"if one virtual server of {address} fails, every node may withdraw the others with it",
                    block.where,
                    "only a routing daemon that lowers the preference of `drain_interface` keeps the address",
                    "choose `rule any` to serve the other ports, or `rule all` to leave them to another site",
                )


def _addresses_outside_prefixes(config: Config) -> Iterator[Diagnostic]:
    """Warn of virtual addresses that neither BGP nor VRRP provides. The host may get them in a way that the
    files do not show."""
    blocks = [
        block for block in config.extensions.get("bgp_announcer", ()) if isinstance(block, BgpAnnouncer)
    ]
    prefixes = [prefix for block in blocks for prefix in block.prefixes]
    known = {vip.address for block in blocks for vip in block.vips}
    known.update(line.address for line in config.static_addresses)
    for instance in config.vrrp_instances.values():
        known.update(line.address for line in instance.all_addresses)
    if not prefixes:
        return
    for address in _names_by_address(config):
        if address not in known and not any(address in prefix for prefix in prefixes):
            yield _warning(
                "address-not-announced",
                f"the virtual address {address} is in no `prefix` of bgp_announcer",
                blocks[0].where,
                "it is not announced: correct the address, or add a `prefix`",
            )


def _misspelt_modules(config: Config) -> Iterator[Diagnostic]:
    """Warn of a `require_module` that looks like a misspelt module of the `toa` block.

    Any kernel module may be required, so other unknown names are not reported."""
    blocks = (block for block in config.extensions.get("toa", ()) if isinstance(block, Toa))
    known = [module.name for block in blocks for module in block.modules]
    for block in config.extensions.get("bgp_announcer", ()):
        if not isinstance(block, BgpAnnouncer):
            continue
        for name in block.modules:
            if name.replace("-", "_") in known:
                continue
            meant = nearest(name, known)
            if meant:
                yield _warning(
                    "unknown-module",
                    f"require_module {name} is no module of the `toa` block: did you mean `{meant}`?",
                    block.where,
                    "no address is announced until a module with this name is loaded",
                )


def _names_by_address(config: Config) -> dict[Address, list[str | None]]:
    """Return for each virtual address the `name` of each of its virtual servers."""
    names = defaultdict(list)
    for vs in config.virtual_servers:
        for address in addresses_of(vs, config):
            names[address].append(vs.name)
    return names


def _checks(vs: VirtualServer) -> Iterator[tuple[RealServer, CheckConfig]]:
    for rs in vs.real_servers:
        for check in rs.checks:
            yield rs, check


RULES: Final[tuple[Rule, ...]] = (
    _unreachable_quorum,
    _all_weights_zero,
    _no_checks,
    _very_short_interval,
    _sibling_checked,
    _uneven_intervals,
    _udp_unchecked,
    _silence_too_short,
    _clients_stay,
    _fullnat_and_local_addresses,
    _unbound_sources,
    _sorry_is_real,
    _checks_without_effect,
    _idle_sorry_server,
    _slow_start_without_steps,
    _damping_too_short,
)

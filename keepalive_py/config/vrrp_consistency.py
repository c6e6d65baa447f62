"""Keywords of a VRRP instance that do not fit together, as `-t` of keepalived reports them. Pure.

keepalived 2.2.7 and 2.4.3 both end their configuration test (`-t`) with status 5 for each of these. The
instance still runs.

An *owner* is an instance with priority 255. A `Finding` is the text of a warning, and whether it means that a
setting is ignored (`ignores_setting`). A reload that adds such a warning is refused.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

from keepalive_py.config.blocks.global_defs import GlobalDefs
from keepalive_py.config.blocks.vrrp.addresses import advert_capacity
from keepalive_py.config.blocks.vrrp.instance import OWNER, VrrpInstance, priority_of
from keepalive_py.config.language.diagnostics import Diagnostic, ExitClass, Grade, Severity, Span
from keepalive_py.config.model import Config
from keepalive_py.config.vrrp_trackers import Finding, cleared_weights, ignored_weights, unknown_services
from keepalive_py.net import Family

__all__ = ["accepts_packets", "check_vrrp", "first_set", "group_of", "is_strict", "priority_of", "version_of"]

MTU: Final = 1500  # bytes, of Ethernet
MAX_INTERVAL: Final = 40.95  # s, 12 bits of centiseconds (RFC 9568 section 5.2.7)
HMAC_BYTES: Final = 28  # what `auth_hmac` adds to an advert
AH_BYTES: Final = 24  # what the AH header adds


def first_set(*values: Any) -> Any:
    """Return the first value that is set."""
    return next((value for value in values if value is not None), None)


def is_strict(instance: VrrpInstance, defs: GlobalDefs) -> bool:
    return bool(first_set(instance.strict_mode, defs.vrrp_strict))


def version_of(instance: VrrpInstance, defs: GlobalDefs) -> int:
    """Return the VRRP version that the instance uses.

    `native_ipv6`, and IPv6 in strict mode, force version 3. Otherwise the instance's own `version` counts.
    Its default is 3 for IPv6, and `vrrp_version` for IPv4."""
    if instance.native_ipv6 or (instance.family is Family.INET6 and is_strict(instance, defs)):
        return 3
    default = 3 if instance.family is Family.INET6 else defs.vrrp_version
    return instance.version or default


def accepts_packets(instance: VrrpInstance, defs: GlobalDefs) -> bool:
    """Tell whether a master accepts packets that are sent to its virtual addresses.

    - The address owner (priority 255) always does (RFC 9568 section 6.1).
    - In strict mode, another master does only in version 3, and only if `accept` is written explicitly.
    - Otherwise `accept` and `no_accept` decide.
    """
    is_owner = priority_of(instance) == OWNER
    strict_mode_allows = "accept" in instance.written and version_of(instance, defs) == 3
    return is_owner or (instance.accept and (strict_mode_allows or not is_strict(instance, defs)))


def check_vrrp(config: Config) -> Iterator[Diagnostic]:
    """Yield a diagnostic for each inconsistency in the VRRP blocks."""
    vmac_users: dict[str, str] = {}  # the first instance with each VMAC interface
    for instance in config.vrrp_instances.values():
        for text, ignores_setting in _instance_findings(instance, config, vmac_users):
            yield _warning(f"vrrp_instance {instance.name}: {text}", instance.where, ignores_setting)
    yield from _shared_router_ids(config)
    for group in config.vrrp_groups.values():
        findings = [Finding(text, ignores_setting=True) for text in cleared_weights(group, config)]
        findings += unknown_services(group, config)
        for text, ignores_setting in findings:
            yield _warning(f"vrrp_sync_group {group.name}: {text}", group.where, ignores_setting)
    interfaces = Counter(name for garp_group in config.garp_groups for name in garp_group.interfaces)
    for name, count in interfaces.items():
        if count > 1:
            yield _warning(f"the interface {name} is in more than one garp_group", where=None)


def _instance_findings(instance: VrrpInstance, config: Config, vmac_users: dict[str, str]) -> list[Finding]:
    """Return the warnings about one instance, and add its VMAC interface to `vmac_users`."""
    defs = config.global_defs
    conflicts = [
        *_preemption_conflicts(instance),
        *_advert_conflicts(instance, defs),
        *_interface_conflicts(instance),
    ]
    if is_strict(instance, defs):
        conflicts += _strict_mode_conflicts(instance, defs)
    vmac = None if instance.virtual_mac is None else instance.virtual_mac.interface
    if vmac is not None:
        first_user = vmac_users.setdefault(vmac, instance.name)
        if first_user != instance.name:
            conflicts.append(f"the interface {vmac} is that of {first_user}: it gets another name")
    # A keyword that another line overrules does not count as ignored.
    findings = [Finding(text, ignores_setting=False) for text in conflicts]
    findings += ignored_weights(instance, config)
    findings += [Finding(text, ignores_setting=True) for text in _unsupported_by_version(instance, defs)]
    findings += unknown_services(instance, config)
    return findings


def group_of(instance: VrrpInstance, defs: GlobalDefs) -> str:
    """Return the multicast group of the adverts, which an instance with peers does not use."""
    if instance.family is Family.INET6:
        return str(instance.multicast_group or defs.vrrp_mcast_group6 or "ff02::12")
    return str(instance.multicast_group or defs.vrrp_mcast_group4 or "224.0.0.18")


def _shared_router_ids(config: Config) -> Iterator[Diagnostic]:
    """Yield an error for each instance whose adverts look like those of an earlier one."""
    first_users: dict[tuple[object, ...], str] = {}  # the first instance with each VRID, interface and path
    for instance in config.vrrp_instances.values():
        if not instance.is_complete:  # it cannot run, so it sends no adverts
            continue
        # A path is how adverts travel: a pair of source and unicast peer, or else the multicast group.
        paths = [f"{instance.source} {peer.address}" for peer in instance.unicast_peers]
        if not paths:
            paths = [group_of(instance, config.global_defs)]
        others = set()
        for path in paths:
            key = (instance.virtual_router_id, instance.interface or instance.vrf, path)
            others.add(first_users.setdefault(key, instance.name))
        others.discard(instance.name)
        if others:
            text = (
                f"vrrp_instance {instance.name} has virtual_router_id {instance.virtual_router_id}, "
                f"as {min(others)} on the same interface: give it another one"
            )
            yield Diagnostic(
                Severity.ERROR,
                "duplicate-vrid",
                text,
                subject=instance.where,
                exit_class=ExitClass.GENERAL,
                grade=Grade.CLASH,
                rivals=tuple(f"vrrp_instance {name}" for name in (instance.name, *others)),
            )


def _warning(text: str, where: Span | None, ignores_setting: bool = True) -> Diagnostic:
    return Diagnostic(
        Severity.WARNING,
        "vrrp-consistency",
        text,
        subject=where,
        exit_class=ExitClass.GENERAL,
        loses=ignores_setting,
    )


def _preemption_conflicts(instance: VrrpInstance) -> Iterator[str]:
    is_owner = priority_of(instance) == OWNER
    if instance.nopreempt and is_owner:
        yield "nopreempt has no effect with priority 255"
    elif instance.nopreempt and instance.state == "MASTER":
        yield "keepalived ignores nopreempt with state MASTER"
    if instance.preempt_delay and instance.state == "MASTER":
        yield "keepalived ignores preempt_delay with state MASTER"
    elif instance.preempt_delay and instance.nopreempt and not is_owner:
        yield "preempt_delay has no effect with nopreempt"


def _unsupported_by_version(instance: VrrpInstance, defs: GlobalDefs) -> Iterator[str]:
    """Yield the settings that the instance's version of VRRP cannot express."""
    version = version_of(instance, defs)
    interval = instance.advert_interval
    if version == 3 and instance.authentication is not None:
        yield "version 3 has no authentication: use auth_hmac"
    if version == 2 and interval != int(interval):
        yield "advert_int is rounded to whole seconds: use version 3"
    if version == 3 and (interval > MAX_INTERVAL or interval != round(interval, 2)):
        yield f"advert_int is rounded to 0.01 s, and {MAX_INTERVAL} s is the maximum"


def _advert_conflicts(instance: VrrpInstance, defs: GlobalDefs) -> Iterator[str]:
    version = version_of(instance, defs)
    is_signed = instance.hmac is not None and instance.hmac.mode != "receive-only"
    is_ah = version == 2 and instance.authentication is not None and instance.authentication.type == "AH"
    authentication_bytes = (HMAC_BYTES if is_signed else 0) + (AH_BYTES if is_ah else 0)
    capacity = advert_capacity(instance.family, version, MTU, authentication_bytes)
    if len(instance.virtual_addresses) > capacity:
        yield f"an advert has room for {capacity} addresses: the others are not in it"
    has_v2_checksum = version == 3 and first_set(instance.checksum_as_version_2, defs.v3_checksum_as_v2)
    if has_v2_checksum and instance.family is Family.INET and len(instance.unicast_peers) > 1:
        yield "with v3_checksum_as_v2, keepalived sends wrong checksums to all peers but the first"
    has_peers = instance.unicast_peers or instance.unicast_fault_no_peer
    if not has_peers and instance.unicast_ttl is not None:
        yield "there is no unicast_peer: adverts are multicast, and keepalived sends none; remove unicast_ttl"
    elif not has_peers and instance.has_unicast_keyword:
        yield "there is no unicast_peer: adverts are multicast"


def _interface_conflicts(instance: VrrpInstance) -> Iterator[str]:
    vmac = instance.virtual_mac
    if vmac is not None and instance.promote_secondaries:
        yield "promote_secondaries has no effect with use_vmac, which has it always"
    if vmac is not None and instance.has_unicast_keyword and not instance.transmit_from_base:
        yield "unicast adverts leave from the interface below: add vmac_xmit_base"
    if vmac is None and instance.transmit_from_base:
        yield "vmac_xmit_base has no effect without use_vmac"
    ipvlan = instance.ipvlan
    lacks_source = ipvlan is not None and ipvlan.address is None and instance.source is None
    if lacks_source and instance.family is Family.INET:
        yield "use_ipvlan needs an address"


def _strict_mode_conflicts(instance: VrrpInstance, defs: GlobalDefs) -> Iterator[str]:
    is_owner = priority_of(instance) == OWNER
    if instance.state is not None and (instance.state == "MASTER") != is_owner:
        yield "in strict mode, state MASTER stands for priority 255 only"
    if version_of(instance, defs) == 2 and instance.authentication is not None:
        yield "strict mode has no authentication"
    # `written` has the keywords that the block sets explicitly.
    if version_of(instance, defs) == 2 and "accept" in instance.written and not is_owner:
        yield "strict mode drops packets to the virtual addresses: accept has no effect"
    if instance.unicast_peers:
        yield "keepalived refuses unicast_peer in strict mode, and ends: add `strict_mode off`"
    if instance.virtual_mac is not None and instance.virtual_mac.address is not None:
        yield "strict mode has only the MAC address of the RFC"
    # The keywords that strict mode overrules, each with a true value if it is set. The RFC fixes
    # `down_timer_adverts` at 3.
    values = {
        "preempt_delay": instance.preempt_delay,
        "down_timer_adverts": first_set(instance.down_timer_adverts, defs.vrrp_down_timer_adverts) != 3,
        "garp_lower_prio_delay": instance.garp_lower_prio_delay,
        "garp_lower_prio_repeat": instance.garp_lower_prio_repeat,
        "higher_prio_send_advert": instance.higher_prio_send_advert,
        "vmac_xmit_base": instance.transmit_from_base and instance.virtual_mac is not None,
    }
    yield from (f"{name} has no effect in strict mode" for name, value in values.items() if value)

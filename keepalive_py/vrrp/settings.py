"""Translate the configuration into the settings of the VRRP process, with all defaults resolved. Pure.

`build_settings` is the entry point. A keyword of an instance takes precedence over that of `global_defs`
(`first_set`). Strict mode (`vrrp_strict`), which enforces the RFC, overrides many keywords of both.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Collection, Iterator
from typing import Any, Final

from keepalive_py.config.blocks.vrrp.authentication import HmacAuthentication, decode_key
from keepalive_py.config.blocks.vrrp.instance import VrrpInstance
from keepalive_py.config.blocks.vrrp.rules import number_rules
from keepalive_py.config.blocks.vrrp.sync_group import SyncGroup
from keepalive_py.config.model import Config, GlobalDefs
from keepalive_py.config.vrrp_consistency import (
    MAX_INTERVAL,
    accepts_packets,
    first_set,
    is_strict,
    priority_of,
    version_of,
)
from keepalive_py.config.vrrp_trackers import trackers_of
from keepalive_py.net import Address, Family
from keepalive_py.problem import Problem
from keepalive_py.vrrp.actions import InterfaceSettings
from keepalive_py.vrrp.process_settings import GroupSettings, ProcessSettings, VrrpSettings
from keepalive_py.vrrp.protocol.settings import (
    OWNER_PRIORITY,
    Authentication,
    HmacSettings,
    Peer,
    RouterSettings,
    Tracked,
)
from keepalive_py.wire import vrrp

__all__ = ["build_settings"]

MIN_CLOCK_WINDOW: Final = 5  # s
MAX_CLOCK_WINDOW: Final = 300


def build_settings(config: Config, process_name: str = "keepalive-vrrp") -> VrrpSettings:
    """Return the settings for a configuration. `process_name` applies if `global_defs` sets no name."""
    defs = config.global_defs
    sync_group_of = {name: group for group in config.vrrp_groups.values() for name in group.members}
    instances = tuple(instance for instance in config.vrrp_instances.values() if instance.is_complete)
    return VrrpSettings(
        routers=tuple(_router(instance, sync_group_of.get(instance.name), config) for instance in instances),
        groups=tuple(_groups(config, {instance.name for instance in instances})),
        interfaces=_interfaces(config, instances),
        process=ProcessSettings(
            realtime_priority=defs.vrrp_rt_priority,
            nice=defs.vrrp_priority,
            cpus=defs.vrrp_cpu_affinity,
            is_locked=defs.vrrp_no_swap,
            name=defs.vrrp_process_name or ("keepalived_vrrp" if defs.process_names else process_name),
        ),
        boot_delay=defs.vrrp_delay_after_boot,
        link_delays=tuple((delay.interface, delay.down, delay.up) for delay in config.link_delays),
        logs_unknown_routers=defs.log_unknown_vrids,
    )


def _groups(config: Config, complete: Collection[str]) -> Iterator[GroupSettings]:
    for group in config.vrrp_groups.values():
        members = tuple(name for name in group.members if name in complete)
        if members:
            yield GroupSettings(group.name, members)


def _interfaces(config: Config, instances: tuple[VrrpInstance, ...]) -> InterfaceSettings:
    defs = config.global_defs
    # Pairs of interface and interval. The interface "" stands for the global setting.
    arp = [("", defs.vrrp_garp_interval)]
    neighbours = [("", defs.vrrp_gna_interval)]
    for group in config.garp_groups:
        arp += [(interface, group.garp_interval) for interface in group.interfaces]
        neighbours += [(interface, group.gna_interval) for interface in group.interfaces]
    # Rules without a priority are numbered in one sequence for each family, across all instances.
    counts: Counter[Family] = Counter()
    static_rules = tuple(number_rules(config.static_rules, counts))
    return InterfaceSettings(
        instances=tuple(_resolved(instance, defs, counts) for instance in instances),
        static_addresses=config.static_addresses,
        static_routes=config.static_routes,
        static_rules=static_rules,
        track_groups=tuple((group.name, tuple(group.members)) for group in config.track_groups.values()),
        default_interface=defs.default_interface,
        garp_intervals=tuple(arp),
        garp_repeats=tuple(
            (instance.name, _gratuitous(instance, defs)["garp_repeat"]) for instance in instances
        ),
        na_intervals=tuple(neighbours),
        nftables_table=defs.nftables,
        vmac_prefix=defs.vmac_prefix,
        vmac_address_prefix=defs.vmac_addr_prefix or defs.vmac_prefix,
        handles_igmp=not defs.disable_local_igmp,
    )


def _resolved(instance: VrrpInstance, defs: GlobalDefs, rule_counts: Counter[Family]) -> VrrpInstance:
    """Return the instance with the global defaults and strict mode applied to what concerns interfaces."""
    vmac = instance.virtual_mac
    strict = is_strict(instance, defs)
    # The base is the interface below the virtual MAC's macvlan. Unicast implies `vmac_xmit_base`.
    from_base = instance.transmit_from_base or instance.has_unicast_keyword
    return dataclasses.replace(
        instance,
        virtual_rules=tuple(number_rules(instance.virtual_rules, rule_counts)),
        accept=accepts_packets(instance, defs),
        garp_extra=first_set(instance.garp_extra, defs.vrrp_garp_extra_if),
        # Without an address of its own, the virtual MAC is that of the RFC.
        virtual_mac=dataclasses.replace(vmac, address=None) if vmac and strict else vmac,
        transmit_from_base=from_base and not strict,
        promote_secondaries=instance.promote_secondaries and not (vmac or instance.ipvlan),
    )


def advert_interval(instance: VrrpInstance, version: int) -> float:
    """Return the interval as keepalived rounds it: whole seconds in version 2, 10 ms in version 3."""
    if version == 2:
        return float(max(int(instance.advert_interval + 0.5), 1))
    return min(max(round(instance.advert_interval, 2), 0.01), MAX_INTERVAL)


def _router(instance: VrrpInstance, group: SyncGroup | None, config: Config) -> RouterSettings:
    defs = config.global_defs
    version = version_of(instance, defs)
    strict = is_strict(instance, defs)
    priority = priority_of(instance)
    is_owner = priority == OWNER_PRIORITY
    starts_as_owner = is_owner and (strict or instance.state != "BACKUP")
    authentication, password = _authentication(instance, version, strict)
    has_ttl_limit = any(
        peer.min_ttl is not None or peer.max_ttl is not None for peer in instance.unicast_peers
    )
    tracks_route_on_interface = any(
        route.is_tracked and route.interface == instance.interface for route in instance.virtual_routes
    )
    no_advert = first_set(instance.lower_prio_no_advert, defs.vrrp_lower_prio_no_advert)
    send_advert = first_set(instance.higher_prio_send_advert, defs.vrrp_higher_prio_send_advert)
    ignore_adverts = first_set(instance.owner_ignore_adverts, defs.vrrp_owner_ignore_adverts)
    failure = Problem("vrrp_tracker_failed", "", f"vrrp_instance {instance.name}")
    return RouterSettings(
        name=instance.name,
        family=instance.family,
        virtual_router_id=instance.virtual_router_id,
        interface=instance.interface,
        version=version,
        priority=priority,
        advert_interval=advert_interval(instance, version),
        addresses=tuple(address.address for address in instance.virtual_addresses),
        starts_as_owner=starts_as_owner,
        preempt=not instance.nopreempt or is_owner,
        preempt_delay=0.0 if instance.nopreempt or strict or starts_as_owner else instance.preempt_delay,
        yields_after_pause_to=instance.timer_expired_backup if instance.nopreempt and not is_owner else None,
        expects_failed_trackers=failure.unless_expected(defs.expected_problems) != failure,
        authentication=authentication,
        password=password,
        hmac=_hmac(instance.hmac, instance.advert_interval, strict),
        source=instance.source,
        tracks_source=instance.track_source and instance.source is not None,
        group=None if instance.unicast_peers else multicast_group(instance, defs),
        peers=tuple(
            Peer(peer.address, peer.min_ttl or 0, 255 if peer.max_ttl is None else peer.max_ttl)
            for peer in instance.unicast_peers
        ),
        ttl=instance.unicast_ttl,
        # TTL limits belong to a peer, so they need the sender to be one of the peers.
        checks_source=has_ttl_limit
        or bool(first_set(instance.check_unicast_source, defs.vrrp_check_unicast_src)),
        checksum_without_pseudo_header=first_set(instance.checksum_as_version_2, defs.v3_checksum_as_v2),
        old_unicast_checksum=instance.old_unicast_checksum,
        old_checksum_group=defs.vrrp_mcast_group4,
        down_timer_adverts=3 if strict else instance.down_timer_adverts or defs.vrrp_down_timer_adverts,
        **_gratuitous(instance, defs),
        lower_prio_no_advert=strict or no_advert,
        higher_prio_send_advert=not strict and send_advert,
        owner_ignores_adverts=strict or ignore_adverts,
        tracks_own_interface=not instance.dont_track_primary or tracks_route_on_interface,
        trackers=tuple(_trackers(instance, group, config)),
        startup_delay=defs.vrrp_startup_delay,
    )


def multicast_group(instance: VrrpInstance, defs: GlobalDefs) -> Address:
    if instance.multicast_group is not None:
        return instance.multicast_group
    if instance.family is Family.INET:
        return defs.vrrp_mcast_group4 or vrrp.GROUP_IPV4
    return defs.vrrp_mcast_group6 or vrrp.GROUP_IPV6


def _authentication(instance: VrrpInstance, version: int, strict: bool) -> tuple[Authentication, bytes]:
    """Return the type and the password, of which the packet has room for 8 bytes.

    Only version 2 over IPv4 has authentication, and strict mode turns it off.
    """
    block = instance.authentication
    if block is None or block.password is None or version != 2 or strict or instance.family is Family.INET6:
        return Authentication.NONE, b""
    return Authentication[str(block.type)], block.password.encode()[:8]


def _hmac(block: HmacAuthentication | None, interval: float, strict: bool) -> HmacSettings | None:
    if block is None:
        return None
    # The window is the seconds by which the nodes' clocks may differ. The default is three advert intervals,
    # each rounded down to whole seconds, within the limits: 1 s gives 5 s, and 2.5 s gives 6 s.
    window = block.time_window or min(max(3 * int(interval), MIN_CLOCK_WINDOW), MAX_CLOCK_WINDOW)
    return HmacSettings(
        keys=tuple((key.id, decode_key(key.secret)) for key in block.keys if key.secret is not None),
        active_key=block.active_key,
        window=window if block.compares_time else 0,
        signs=block.can_sign and (strict or block.mode != "receive-only"),
        is_required=strict or block.mode == "enforce",
    )


def _gratuitous(instance: VrrpInstance, defs: GlobalDefs) -> dict[str, Any]:
    """Return the fields of `RouterSettings` for gratuitous ARP."""

    def global_value(name: str, minimal: int) -> int:
        """Return a global setting. With `vrrp_min_garp`, `minimal` replaces one that has its default."""
        value: int = getattr(defs, name)
        return minimal if defs.vrrp_min_garp and value == getattr(GlobalDefs(), name) else value

    delay = global_value("vrrp_garp_master_delay", minimal=0)
    repeat = global_value("vrrp_garp_master_repeat", minimal=1)
    # In strict mode, an advert with a lower priority causes no gratuitous ARP: delay and repeat are 0.
    # Otherwise the keywords decide, since `first_set` skips None.
    strict_value = 0 if is_strict(instance, defs) else None
    return {
        "garp_delay": float(first_set(instance.garp_master_delay, delay)),
        "garp_repeat": first_set(instance.garp_master_repeat, repeat),
        "garp_refresh": float(first_set(instance.garp_master_refresh, defs.vrrp_garp_master_refresh)),
        "garp_refresh_repeat": first_set(
            instance.garp_master_refresh_repeat, global_value("vrrp_garp_master_refresh_repeat", minimal=0)
        ),
        "garp_lower_prio_delay": float(
            first_set(strict_value, instance.garp_lower_prio_delay, defs.vrrp_garp_lower_prio_delay, delay)
        ),
        "garp_lower_prio_repeat": first_set(
            strict_value, instance.garp_lower_prio_repeat, defs.vrrp_garp_lower_prio_repeat, repeat
        ),
    }


# ------------------------------------------------------------ tracked objects


def _trackers(instance: VrrpInstance, group: SyncGroup | None, config: Config) -> Iterator[Tracked]:
    """Yield the trackers of the instance and of its sync group, and then the implicit ones.

    Those are the other interfaces on which the instance has tracked addresses or routes.
    """
    yield from (Tracked(*tracker) for tracker in trackers_of(instance, group, config))
    addresses = instance.all_addresses
    needed = [address.interface for address in addresses if address.is_tracked]
    needed += [route.interface for route in instance.virtual_routes if route.is_tracked]
    for interface in dict.fromkeys(needed):
        if interface and interface != instance.interface:
            yield Tracked("interface", interface)


def has_all_services(config: Config) -> bool:
    """Tell whether all virtual servers are at virtual addresses of VRRP, so that a backup gets no clients.

    Firewall marks have no address, and are ignored.
    """
    of_vrrp = {line.address for instance in config.vrrp_instances.values() for line in instance.all_addresses}
    served = (address for vs in config.virtual_servers for address in vs.addresses(config.members_of(vs)))
    return bool(of_vrrp) and all(address in of_vrrp for address in served)

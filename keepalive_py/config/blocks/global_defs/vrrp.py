"""Defaults of VRRP instances, and settings of the VRRP process. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from keepalive_py.config.blocks.vrrp.interface_lines import ExtraGratuitous, ExtraGratuitousLine
from keepalive_py.config.schema.declarations import BadValue, OnDuplicate, OnMissingValue, keyword
from keepalive_py.config.schema.global_value_types import Cpus, OptionalWord
from keepalive_py.config.schema.value_types import (
    Flag,
    Integer,
    Interface,
    IpAddress,
    Seconds,
    Switch,
    Word,
)
from keepalive_py.net import Address, Family, family_of

__all__ = ["VrrpSettings"]

# Options for `keyword`: a line without a value is reported (status 5 with `-t`), but is not fatal.
# `UNSET_ERROR` also makes None the default.
ERROR: Final[dict[str, Any]] = {"on_missing": OnMissingValue.ERROR}
UNSET_ERROR: Final[dict[str, Any]] = {"default": None, "on_missing": OnMissingValue.ERROR}
# An invalid number is always reported. `lenient` then uses its leading digits, and `clamp` the nearest valid
# number. 4294 is the number of seconds that fit into 32 bits as microseconds.
DELAY: Final = Integer(0, 4294, lenient=True)
COUNT: Final = Integer(1, 2**31 - 1, lenient=True, clamp=True)
PAUSE: Final = Seconds(0.000001, 4294)


def multicast(family: Family) -> Any:
    """Return a keyword's `check` callback that accepts only a multicast address of `family`."""

    def check(value: Address, draft: object) -> Address:
        if family_of(value) is not family or not value.is_multicast:
            raise BadValue(f"`{value}` is not a multicast group of {family.name}", code="bad-address")
        return value

    return check


@dataclass(frozen=True, kw_only=True)
class VrrpSettings:
    """Defaults of VRRP instances, and settings of the VRRP process. None means that a keyword is not set.

    A default applies to all instances, whether they are written before or after `global_defs`."""

    __slots__ = ()  # this is one of several bases of `GlobalDefs`, which has the slots for all their fields

    dynamic_interfaces: bool = keyword(
        "dynamic_interfaces",
        Flag(options=("allow_if_changes",)),
        default=False,
        doc="Do not report interfaces of VRRP that are missing; they may appear later.",
    )
    vrrp_version: int = keyword(
        "vrrp_version", Integer(2, 3, lenient=True), default=2, doc="Version of VRRP for instances with IPv4."
    )
    vrrp_mcast_group4: Address | None = keyword(
        "vrrp_mcast_group4", IpAddress(), default=None, check=multicast(Family.INET),
        default_text="224.0.0.18", doc="Multicast group of VRRP adverts over IPv4.",
    )  # fmt: skip
    vrrp_mcast_group6: Address | None = keyword(
        "vrrp_mcast_group6", IpAddress(), default=None, check=multicast(Family.INET6),
        default_text="ff02::12", doc="Multicast group of VRRP adverts over IPv6.",
    )  # fmt: skip
    vrrp_garp_master_delay: int = keyword(
        "vrrp_garp_master_delay", DELAY, default=5, unit="s", doc="Default of garp_master_delay."
    )
    vrrp_garp_master_repeat: int = keyword(
        "vrrp_garp_master_repeat", COUNT, default=5, doc="Default of garp_master_repeat."
    )
    vrrp_garp_master_refresh: int = keyword(
        "vrrp_garp_master_refresh", DELAY, default=0, unit="s", doc="Default of garp_master_refresh."
    )
    vrrp_garp_master_refresh_repeat: int = keyword(
        "vrrp_garp_master_refresh_repeat", COUNT, default=1, doc="Default of garp_master_refresh_repeat."
    )
    vrrp_garp_lower_prio_delay: int | None = keyword(
        "vrrp_garp_lower_prio_delay",
        DELAY,
        default=None,
        unit="s",
        default_text="that of vrrp_garp_master_delay",
        doc="Default of garp_lower_prio_delay.",
    )
    vrrp_garp_lower_prio_repeat: int | None = keyword(
        "vrrp_garp_lower_prio_repeat", Integer(0, 2**31 - 1, lenient=True), default=None,
        default_text="that of vrrp_garp_master_repeat", doc="Default of garp_lower_prio_repeat.",
    )  # fmt: skip
    vrrp_garp_interval: float = keyword(
        "vrrp_garp_interval", PAUSE, default=0.0, unit="s", doc="Pause between gratuitous ARPs."
    )
    vrrp_gna_interval: float = keyword(
        "vrrp_gna_interval", PAUSE, default=0.0, unit="s", doc="Pause between neighbour advertisements."
    )
    vrrp_min_garp: bool = keyword(
        "vrrp_min_garp",
        Switch(),
        default=False,
        doc="A new master sends one gratuitous ARP for each address, instead of two bursts.",
    )
    vrrp_garp_extra_if: ExtraGratuitous | None = keyword(
        "vrrp_garp_extra_if", ExtraGratuitousLine(), aliases=("vrrp_vmac_garp_intvl",),
        doc="Default of garp_extra_if.",
        **UNSET_ERROR,
    )  # fmt: skip
    vrrp_down_timer_adverts: int = keyword(
        "vrrp_down_timer_adverts",
        Integer(1, 100, lenient=True),
        default=3,
        doc="Default of down_timer_adverts.",
    )
    vrrp_lower_prio_no_advert: bool = keyword(
        "vrrp_lower_prio_no_advert", Switch(), default=False, doc="Default of lower_prio_no_advert."
    )
    vrrp_higher_prio_send_advert: bool = keyword(
        "vrrp_higher_prio_send_advert", Switch(), default=False, doc="Default of higher_prio_send_advert."
    )
    vrrp_owner_ignore_adverts: bool = keyword(
        "vrrp_owner_ignore_adverts",
        Switch(),
        default=False,
        since="after 2.2.7",
        doc="Default of owner_ignore_adverts.",
    )
    vrrp_skip_check_adv_addr: bool = keyword(
        "vrrp_skip_check_adv_addr",
        Switch(),
        default=False,
        no_effect_reason="adverts with other addresses are accepted, and logged once",
        doc="Default of skip_check_adv_addr.",
    )
    vrrp_check_unicast_src: bool = keyword(
        "vrrp_check_unicast_src", Flag(), default=False, doc="Default of check_unicast_src."
    )
    vrrp_strict: bool = keyword("vrrp_strict", Switch(), default=False, doc="Default of strict_mode.")
    v3_checksum_as_v2: bool = keyword(
        "v3_checksum_as_v2",
        Flag(),
        default=False,
        since="after 2.2.7",
        doc="Default of v3_checksum_as_v2 for all VRRP instances.",
    )
    vrrp_startup_delay: float = keyword(
        "vrrp_startup_delay",
        Seconds(0, 4294),
        default=0.0,
        unit="s",
        doc="Time after the start of the daemon before VRRP starts.",
    )
    vrrp_delay_after_boot: float = keyword(
        "vrrp_delay_after_boot", Seconds(0, 4294), default=0.0, unit="s", on_missing=OnMissingValue.QUIET,
        since="after 2.2.7", doc="Time after the boot of the host before VRRP starts.",
    )  # fmt: skip
    vrrp_notify_priority_changes: bool = keyword(
        "vrrp_notify_priority_changes", Switch(), default=False, doc="Default of notify_priority_changes."
    )
    smtp_alert_vrrp: bool | None = keyword(
        "smtp_alert_vrrp", Switch(), default=None, doc="Default of smtp_alert for VRRP."
    )
    no_email_faults: bool = keyword(
        "no_email_faults", Flag(), default=False, doc="Send no mail for the state FAULT."
    )
    fifo_write_vrrp_states_on_reload: bool = keyword(
        "fifo_write_vrrp_states_on_reload",
        Flag(),
        default=False,
        doc="Write all VRRP states to the FIFO after a reload, an upgrade, or the failure of its script.",
    )
    default_interface: str = keyword(
        "default_interface",
        Interface(),
        default="eth0",
        **ERROR,
        doc="Interface of static addresses that name none.",
    )
    nftables: str = keyword(
        "nftables", OptionalWord(default="keepalived", limit=31), on_duplicate=OnDuplicate.REFUSED,
        default="keepalived", doc="Name of the nftables table for `no_accept` and VMACs.",
    )  # fmt: skip
    vmac_prefix: str = keyword(
        "vmac_prefix",
        Word(limit=11),
        default="vrrp",
        on_duplicate=OnDuplicate.REFUSED,
        doc="Start of the names of VMAC interfaces.",
    )
    vmac_addr_prefix: str | None = keyword(
        "vmac_addr_prefix",
        Word(limit=11),
        default=None,
        on_duplicate=OnDuplicate.REFUSED,
        default_text="that of vmac_prefix",
        doc="Start of the names of VMAC interfaces for single addresses.",
    )
    disable_local_igmp: bool = keyword(
        "disable_local_igmp",
        Flag(),
        default=False,
        doc="Send no IGMP reports for link-local groups, from any interface.",
    )
    log_unknown_vrids: bool = keyword(
        "log_unknown_vrids", Flag(), default=False, doc="Log adverts of unknown virtual routers."
    )
    vrrp_priority: int | None = keyword(
        "vrrp_priority", Integer(-20, 19, lenient=True), doc="Nice value of the VRRP process.", **UNSET_ERROR
    )
    vrrp_rt_priority: int | None = keyword(
        "vrrp_rt_priority",
        Integer(1, 99, lenient=True, clamp=True),
        **UNSET_ERROR,
        default_text="10",
        doc="Realtime priority of the VRRP process.",
    )
    vrrp_no_swap: bool = keyword(
        "vrrp_no_swap", Flag(), default=False, doc="Lock the VRRP process in memory."
    )
    vrrp_cpu_affinity: tuple[int, ...] = keyword(
        "vrrp_cpu_affinity", Cpus(), default=(), **ERROR, doc="CPUs that the VRRP process runs on."
    )
    vrrp_process_name: str | None = keyword(
        "vrrp_process_name",
        OptionalWord(default="", limit=15),
        default=None,
        doc="Name of the VRRP process.",
    )

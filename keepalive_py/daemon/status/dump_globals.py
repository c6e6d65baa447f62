"""The lines of the dump's global definitions that keepalived writes even for default values. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from keepalive_py.config.model import GlobalDefs
from keepalive_py.config.vrrp_consistency import first_set

ALERTS: Final = ("smtp_alert", "smtp_alert_vrrp", "smtp_alert_checker")
ALERT_WORDS: Final = {None: "unset", True: "on", False: "off"}
# The title of each line, and its field.
LINES: Final = {
    "Checkers log all failures": "checker_log_all_failures",
    "Dynamic interfaces": "dynamic_interfaces",
    "Default interface": "default_interface",
    "FIFO write vrrp states on reload": "fifo_write_vrrp_states_on_reload",
    "VRRP notify priority changes": "vrrp_notify_priority_changes",
    "Gratuitous ARP delay": "vrrp_garp_master_delay",
    "Gratuitous ARP repeat": "vrrp_garp_master_repeat",
    "Gratuitous ARP refresh timer": "vrrp_garp_master_refresh",
    "Gratuitous ARP refresh repeat": "vrrp_garp_master_refresh_repeat",
    "Num adverts before down": "vrrp_down_timer_adverts",
    "Send advert after receive higher priority advert": "vrrp_higher_prio_send_advert",
    "VRRP default protocol version": "vrrp_version",
    "VRRP check unicast_src": "vrrp_check_unicast_src",
    "VRRP skip check advert addresses": "vrrp_skip_check_adv_addr",
    "VRRP strict mode": "vrrp_strict",
    "Max auto priority": "max_auto_priority",
    "VRRP don't swap": "vrrp_no_swap",
    "Checker don't swap": "checker_no_swap",
}
SNMP_TITLES: Final = {"vrrp": "vrrp", "checker": "checker", "rfcv2": "RFCv2", "rfcv3": "RFCv3"}


def shared_settings(defs: GlobalDefs) -> Iterator[str]:
    for name in ALERTS:
        yield f"Default {name} = {ALERT_WORDS[getattr(defs, name)]}"
    for title, name in LINES.items():
        yield f"{title} = {_text(getattr(defs, name))}"
    for word in ("delay", "repeat"):
        value = first_set(
            getattr(defs, f"vrrp_garp_lower_prio_{word}"), getattr(defs, f"vrrp_garp_master_{word}")
        )
        yield f"Gratuitous ARP lower priority {word} = {value}"
    yield f"Gratuitous ARP interval = {defs.vrrp_garp_interval:f}"
    yield f"Gratuitous NA interval = {defs.vrrp_gna_interval:f}"
    yield f"Send advert after receive lower priority advert = {_text(not defs.vrrp_lower_prio_no_advert)}"
    yield f"VRRP IPv4 mcast group = {defs.vrrp_mcast_group4 or '224.0.0.18'}"
    yield f"VRRP IPv6 mcast group = {defs.vrrp_mcast_group6 or 'ff02::12'}"
    yield f"Disable local IGMP = {'yes' if defs.disable_local_igmp else 'no'}"
    yield f"Min auto priority delay = {defs.min_auto_priority_delay} usecs"
    yield f"VRRP process priority = {defs.vrrp_priority or 0}"
    yield f"VRRP realtime priority = {defs.vrrp_rt_priority or 0}"
    yield f"Checker process priority = {defs.checker_priority or 0}"
    yield f"Checker realtime priority = {defs.checker_rt_priority or 0}"
    for part, title in SNMP_TITLES.items():
        yield f"SNMP {title} {_enabled(part in defs.snmp_parts())}"
    yield f"SNMP traps {_enabled(defs.enable_traps)}"
    yield f"SNMP socket = {defs.snmp_socket or 'default (unix:/var/agentx/master)'}"
    yield f"DBus {_enabled(defs.enable_dbus)}"


def _text(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def _enabled(value: bool) -> str:
    return "enabled" if value else "disabled"

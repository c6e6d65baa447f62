"""The files that signals ask for, with keepalived's names: scripts and exporters read them."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from keepalive_py.config.blocks.vrrp.addresses import VirtualAddress
from keepalive_py.config.model import Config

__all__ = ["as_json", "data_text", "statistics_text"]

Status = Mapping[str, Any]

STATES: Final = {"INIT": 0, "BACKUP": 1, "MASTER": 2, "FAULT": 3}
COUNTERS: Final = (
    ("Advertisements:", (("Received", "advert_rcvd"), ("Sent", "advert_sent"))),
    ("Became master", "become_master"),
    ("Released master", "release_master"),
    (
        "Packet Errors:",
        (
            ("Length", "packet_len_err"), ("TTL", "ip_ttl_err"), ("Invalid Type", "invalid_type_rcvd"),
            ("Advertisement Interval", "advert_interval_err"), ("Address List", "addr_list_err"),
        ),
    ),
    (
        "Authentication Errors:",
        (
            ("Invalid Type", "invalid_authtype"), ("Type Mismatch", "authtype_mismatch"),
            ("Failure", "auth_failure"),
        ),
    ),
    (
        "Authentication Extension Errors:",
        (
            ("Missing", "auth_ext_missing"), ("Malformed", "auth_ext_malformed"),
            ("Unknown Key", "auth_ext_unknown_key"), ("Invalid HMAC", "auth_ext_invalid_hmac"),
            ("Stale", "auth_ext_stale"), ("Replay", "auth_ext_replay"),
        ),
    ),
    ("Priority Zero:", (("Received", "pri_zero_rcvd"), ("Sent", "pri_zero_sent"))),
)  # fmt: skip


def statistics_text(instances: Iterable[Status]) -> str:
    """Return the content of keepalived.stats."""
    lines: list[str] = []
    for status in instances:
        counters = status.get("statistics", {})
        lines.append(f"VRRP Instance: {status['instance']}")
        for title, names in COUNTERS:
            if isinstance(names, str):
                lines.append(f"  {title}: {counters.get(names, 0)}")
            else:
                lines.append(f"  {title}")
                lines += [f"    {name}: {counters.get(key, 0)}" for name, key in names]
    return "".join(f"{line}\n" for line in lines)


def data_text(config: Config, status: Status) -> str:
    """Return the VRRP part of keepalived.data."""
    lines = ["------< VRRP Topology >------"]
    for instance in status.get("instances", ()):
        lines += _instance(instance, config)
    if config.vrrp_groups:
        lines.append("------< VRRP Sync groups >------")
    for name, group in config.vrrp_groups.items():
        lines.append(f" VRRP Sync Group = {name}, {status.get('groups', {}).get(name, 'INIT')}")
        lines += [f"     {member}" for member in group.members]
    return "".join(f"{line}\n" for line in lines)


def _instance(status: Status, config: Config) -> Iterator[str]:
    yield f" VRRP Instance = {status['instance']}"
    yield f"   State = {status['state']}"
    block = config.vrrp_instances.get(status["instance"])
    if block is None or "statistics" not in status:
        return
    if status["state"] == "BACKUP":
        yield f"   Master router = {status['master'] or '0.0.0.0'}"
        yield f"   Master priority = {status['master_priority']}"
    yield f"   Wantstate = {block.state or 'BACKUP'}"
    moment = status["changed_at"]
    date = time.strftime("%a %b %d %H:%M:%S %Y", time.localtime(moment))
    yield f"   Last transition = {moment:.6f} ({date})"
    yield f"   Interface = {status['interface']}"
    yield f"   Using src_ip = {status['source'] or '0.0.0.0'}"
    yield f"   Virtual Router ID = {status['virtual_router_id']}"
    yield f"   Priority = {status['priority']}"
    yield f"   Effective priority = {status['effective_priority']}"
    yield f"   Total priority = {status['effective_priority']}"
    interval = status["advert_interval_seconds"]
    text = f"{interval:g} sec" if status["version"] == 2 else f"{interval * 1000:g} milli-sec"
    yield f"   Advert interval = {text}"
    yield f"   Preempt = {'disabled' if block.nopreempt else 'enabled'}"
    if block.authentication is not None:
        yield f"   Authentication type = {block.authentication.type}"
    if block.hmac is not None:
        yield "   Authentication extension = HMAC-SHA256-128"
    for title, addresses in (
        ("Virtual IP", block.virtual_addresses), ("Virtual IP Excluded", block.excluded_addresses)
    ):  # fmt: skip
        if addresses:
            yield f"   {title} ({len(addresses)}):"
            yield from (_address(each, status) for each in addresses)


def _address(address: VirtualAddress, status: Status) -> str:
    interface = address.interface or status["interface"]
    is_set = " set" if status["state"] == "MASTER" else ""
    return f"     {address.address}/{address.prefix_length} dev {interface}{is_set}"


def as_json(config: Config, instances: Iterable[Status]) -> list[dict[str, Any]]:
    """Return the content of keepalived.json, without passwords."""
    return [
        {"data": _json_data(status, config), "stats": dict(status["statistics"])}
        for status in instances
        if "statistics" in status and status["instance"] in config.vrrp_instances
    ]


def _json_data(status: Status, config: Config) -> dict[str, Any]:
    block = config.vrrp_instances[status["instance"]]
    return {
        "iname": status["instance"],
        "dont_track_primary": block.dont_track_primary,
        "state": STATES.get(status["state"], 0),
        "wantstate": STATES.get(block.state or "BACKUP", 1),
        "version": status["version"],
        "vrid": status["virtual_router_id"],
        "ifp_ifname": status["interface"],
        "base_priority": status["priority"],
        "effective_priority": status["effective_priority"],
        "master_priority": status["master_priority"],
        "last_transition": status["changed_at"],
        "adver_int": status["advert_interval_seconds"],
        "vipset": status["state"] == "MASTER",
        "accept": block.accept,
        "nopreempt": block.nopreempt,
        "preempt_delay": block.preempt_delay,
        "vips": [str(address.address) for address in block.virtual_addresses],
        "evips": [str(address.address) for address in block.excluded_addresses],
        "track_ifp": [tracked.name for tracked in block.track_interface],
        "track_script": [tracked.name for tracked in block.track_script],
        "track_process": [tracked.name for tracked in block.track_process],
    }

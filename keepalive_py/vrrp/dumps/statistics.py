"""keepalived.stats: the counters of the instances, with keepalived's names."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

__all__ = ["statistics_text"]

Status = Mapping[str, Any]

# Each entry is a title with either the name of one counter, or a group of titles and counter names.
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

"""The kinds of events that a webhook can select. Pure.

A test checks that this list has the kinds that the code emits, and that the manual mentions each of them.
"""

from __future__ import annotations

from typing import Final, Literal, get_args

EventKind = Literal[
    "address_drained", "address_undrained", "attempt_failed", "check_armed", "check_failed", "check_passed",
    "drift", "export_restored", "group_member_added", "group_member_removed", "not_exported",
    "override_deleted", "override_expired", "override_set", "part_passed", "pool_emptied",
    "pool_emptied_by_override", "pool_refilled", "pool_restored", "quorum_gained", "quorum_lost",
    "reload_complete", "reload_pending_confirmation", "reload_refused", "server_down",
    "server_kept_despite_failure", "server_released", "server_removed", "server_suppressed", "server_up",
    "server_withdrawn", "service_removed", "service_withdrawn", "slow_start", "sorry_server_in",
    "sorry_server_out", "step_refused", "still_exported", "uplink_degraded", "uplink_down", "uplink_up",
    "uplinks_back", "uplinks_degraded", "uplinks_lost", "vip_adopted", "vip_announced", "vip_draining",
    "vip_drifted", "vip_last_resort", "vip_not_announced", "vip_repaired", "vip_withdrawn",
    "vrrp_advert_refused",
    "vrrp_state", "weight_changed", "withdrawal_confirmed", "session_down", "session_up", "failover",
    "failback", "server_ejected", "server_readmitted",
]  # fmt: skip
EVENT_KINDS: Final[tuple[str, ...]] = get_args(EventKind)

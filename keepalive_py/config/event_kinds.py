"""The kinds of events that a webhook can select. Pure.

A test checks that this list has the kinds that the code emits. The comment of a kind is its meaning in
docs/reference-api.md, which `python tests/unit/manual/test_api_page.py` writes.
"""

from __future__ import annotations

from typing import Final, Literal, get_args

EventKind = Literal[
    # Checks
    "check_passed",  # A check has passed for the first time, or after it was down.
    "check_failed",  # No retry is left, so the check is down.
    "attempt_failed",  # One run of a check has failed. This needs `log_all_failures`.
    "part_passed",  # One of several URLs has passed while the check is down.
    "check_armed",  # A check was activated, as at a start or reload, or deactivated by `ha_suspend`.
    # Real servers
    "server_up",  # A server has joined the pool, and counts for the quorum.
    "server_down",  # A server has left the pool.
    "weight_changed",  # A check or a reload has changed the weight of a server.
    "server_kept_despite_failure",  # A server is down, but `depool_threshold` keeps it in the pool.
    "server_released",  # A server that was kept despite its failure is healthy again.
    "server_suppressed",  # A healthy server stays out because it has failed too often.
    "server_ejected",  # A server gets no new connections, because its clients fail.
    "server_readmitted",  # An ejected server gets connections again.
    "slow_start",  # A slow start begins, or has reached the full weight.
    "server_withdrawn",  # A reload or stop takes a server out of the table.
    "server_removed",  # The server is not in the new configuration.
    # Virtual servers
    "quorum_gained",  # A service has gained its quorum.
    "quorum_lost",  # A service has lost its quorum.
    "failover",  # The backup servers begin to serve.
    "failback",  # The backup servers cease to serve.
    "sorry_server_in",  # The sorry server begins to serve.
    "sorry_server_out",  # The sorry server ceases to serve.
    "pool_emptied",  # The sorry server replaces the real servers.
    "pool_restored",  # The real servers replace the sorry server.
    "service_withdrawn",  # A reload or stop takes all servers of a service out of the table.
    "service_removed",  # The service is not in the new configuration.
    "group_member_added",  # A reload has added an entry to the group of a service.
    "group_member_removed",  # A reload has removed an entry from the group of a service.
    # Overrides
    "override_set",  # A server was drained or disabled, or has got a weight.
    "override_deleted",  # An override was ended.
    "override_expired",  # The time of an override is over.
    "pool_emptied_by_override",  # Overrides leave a service without a usable server.
    "pool_refilled",  # A service that overrides had emptied has a usable server again.
    "address_drained",  # A virtual address or the node was drained.
    "address_undrained",  # The drain of a virtual address or of the node has ended.
    # The table and the configuration
    "drift",  # Another program has changed the table, or moved a virtual address.
    "step_refused",  # The kernel has refused a change. The reason is the name of the errno.
    "reload_complete",  # A reload was applied.
    "reload_refused",  # A reload was refused.
    "reload_pending_confirmation",  # A reload waits for `reload --confirm`.
    # BGP
    "vip_announced",  # An address is announced.
    "vip_last_resort",  # An address is announced only with a low preference.
    "vip_draining",  # An address drains before it is withdrawn.
    "vip_withdrawn",  # An address is withdrawn.
    "vip_not_announced",  # The node has an address, but does not announce it.
    "vip_adopted",  # The daemon has found an address already announced, and keeps it so.
    "vip_drifted",  # Another program has moved an address, and with `drift report` it stays there.
    "vip_repaired",  # Another program has moved an address, and the daemon has restored it.
    "not_exported",  # The routing daemon does not export an announced address.
    "still_exported",  # The routing daemon exports a withdrawn address.
    "export_restored",  # The routing daemon exports the right addresses again.
    "withdrawal_confirmed",  # The routing daemon has stopped exporting the withdrawn addresses.
    "uplink_up",  # An uplink is up.
    "uplink_degraded",  # An uplink lacks an established BGP session.
    "uplink_down",  # An uplink is down.
    "uplinks_degraded",  # Every uplink lacks an established BGP session.
    "uplinks_lost",  # All uplinks are down, so all addresses are withdrawn.
    "uplinks_back",  # An uplink is restored.
    "session_up",  # A BGP session is established.
    "session_down",  # A BGP session is not established.
    # VRRP
    "vrrp_state",  # An instance has changed its state.
    "vrrp_advert_refused",  # An instance has refused an advert.
]
EVENT_KINDS: Final[tuple[str, ...]] = tuple(sorted(get_args(EventKind)))

# Earlier names of kinds, with their successors. The `webhook` blocks of stored files still have them.
RENAMED_KINDS: Final = {
    "server_held": "server_kept_despite_failure",
    "server_gone": "server_removed",
    "service_gone": "service_removed",
    "group_member_gone": "group_member_removed",
    "override_lifted": "override_deleted",
    "pool_steered_empty": "pool_emptied_by_override",
    "pool_steered_full": "pool_refilled",
    "vip_held": "vip_not_announced",
    "agreed": "export_restored",
}

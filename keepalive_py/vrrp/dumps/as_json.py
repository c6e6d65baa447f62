"""Build the content of keepalived.json, the JSON dump of all instances with keepalived's keys. Pure."""

from __future__ import annotations

from typing import Any, Final

from keepalive_py.config.vrrp_consistency import first_set, is_strict
from keepalive_py.vrrp.dumps import State
from keepalive_py.vrrp.dumps.instance import Instance, instances, quoted, route_text

STATES: Final = {"INIT": 0, "BACKUP": 1, "MASTER": 2, "FAULT": 3}


def json_document(state: State) -> Any:
    entries = [
        {"data": _data(instance, state), "stats": dict(instance.status["statistics"])}
        for instance in instances(state)
    ]
    return {"vrrp": entries} if state.config.global_defs.json_version == 2 else entries


def _data(instance: Instance, state: State) -> dict[str, Any]:
    block = instance.block  # as written in the file
    router = instance.router  # the settings, with defaults resolved
    status = instance.status  # from the VRRP process
    defs = instance.defs
    own_interface = status["own_interface"]  # its VMAC or ipvlan interface, or else the configured one
    state_number = STATES.get(status["state"], 0)
    addresses, excluded = instance.addresses()
    scripts = state.config.vrrp_scripts
    return {
        "iname": router.name,
        "dont_track_primary": int(block.dont_track_primary),
        "skip_check_adv_addr": int(first_set(block.skip_check_adv_addr, defs.vrrp_skip_check_adv_addr)),
        "strict_mode": int(is_strict(block, defs)),
        "vmac_ifname": "" if own_interface == block.interface else own_interface,
        "ifp_ifname": own_interface,
        "master_priority": status["master_priority"],
        "last_transition": status["changed_at"],
        "garp_delay": int(router.garp_delay),
        "garp_refresh": int(router.garp_refresh),
        "garp_rep": router.garp_repeat,
        "garp_refresh_rep": router.garp_refresh_repeat,
        "garp_lower_prio_delay": int(router.garp_lower_prio_delay),
        "garp_lower_prio_rep": router.garp_lower_prio_repeat,
        "lower_prio_no_advert": int(router.lower_prio_no_advert),
        "higher_prio_send_advert": int(router.higher_prio_send_advert),
        "vrid": router.virtual_router_id,
        "base_priority": router.priority,
        "effective_priority": status["effective_priority"],
        "vipset": instance.is_master,
        "promote_secondaries": block.promote_secondaries and own_interface == block.interface,
        "adver_int": _short(router.advert_interval),
        "master_adver_int": _short(status["master_interval_seconds"]),
        "accept": int(block.accept),
        "nopreempt": not router.preempt,
        "preempt_delay": int(router.preempt_delay),
        "state": state_number,
        "wantstate": state_number,
        "version": router.version,
        "smtp_alert": instance.sends_mail,
        "notify_deleted": block.notify_deleted is not None,
        # The general `notify` script has the word "", and so the key `script`.
        **{f"script_{word}".rstrip("_"): quoted(script) for word, script in instance.scripts()},
        "vips": addresses,
        "evips": excluded,
        "vroutes": [route_text(route) for route in block.virtual_routes],
        "vrules": [rule.text for rule in block.virtual_rules],
        "track_ifp": [tracker.name for tracker in instance.tracked("interface")],
        "track_script": [
            quoted(scripts[tracker.name].script)
            for tracker in instance.tracked("script")
            if tracker.name in scripts
        ],
        "track_process": [tracker.name for tracker in instance.tracked("process")],
        "auth_type": int(router.authentication),
    }


def _short(seconds: float) -> float:
    """Return whole seconds as an int, so that the JSON has no `.0`."""
    return int(seconds) if seconds == int(seconds) else seconds

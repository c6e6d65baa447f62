"""Tables of renamed options, commands, keywords, events and Python names. Pure.

Unless a comment says otherwise, each table maps a former name to the present name.
"""

from __future__ import annotations

from typing import Final

OPTIONS: Final = {"roll-back": "rollback", "state-dir": "dump-dir"}  # of keepalive-py

# Commands of keepalive-ctl. `cli/commands/former.py` has the old commands whose arguments differ too.
COMMANDS: Final = {"config apply": "reload", "check now": "checks run"}
# By command, its renamed options. Below that: by command and option, the renamed values of that option.
COMMAND_OPTIONS: Final = {"sessions": {"--vip": "--service", "--rs": "--server"}}
COMMAND_CHOICES: Final = {("sessions", "--sort"): {"virtual": "service"}}

# Keywords, by block. Templates for routing daemons can also use the former names as attributes of `block`.
KEYWORDS: Final = {
    "bgp_announcer": {
        "rise": "announce_after",
        "fall": "withdraw_after",
        "warm_up": "initial_check_timeout",
        "hold_interface": "not_announced_interface",
    },
}
# Keywords and blocks of keepalived's forks that are not implemented, each with the text of its warning.
IGNORED_KEYWORDS: Final = {
    "virtual_server": {
        "hash_target": "the agent of DPVS hashes by the client's address only",
        "cps": "new connections are not limited: use a firewall rule",
        "bps_limit": "a limit that the fork has set ends when the daemon changes the service",
        "cps_limit": "a limit that the fork has set ends when the daemon changes the service",
    },
    "vrrp_instance": {
        "dpdk_interface": "the virtual addresses go to the interface of Linux only: add them to DPVS with"
        " `dpip addr add` in notify_master, and delete them in notify_backup",
    },
    "the top level": {
        "tunnel_group": "the agent of DPVS has no call for it",
    },
}

EVENT_KINDS: Final = {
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
FORMER_KINDS: Final = {present: former for former, present in EVENT_KINDS.items()}
VIP_STATES: Final = {"held": "not_announced"}

# Names in keepalive_py.testing: those of the module, the members by class, and the keyword arguments by class
# and method.
PYTHON_NAMES: Final = {"running": "run_daemon", "Happening": "RecordedEvent"}
PYTHON_MEMBERS: Final = {
    "Daemon": {"heal": "recover", "say": "set_results", "settled": "wait_synced"},
    "Server": {"deaf": "blackhole", "become": "set_behaviour", "holds": "withholds_reply"},
    "DatagramServer": {"heard": "on_datagram"},
    "MemoryDataplane": {"serves_by_mark": "supports_fwmarks"},
    "MemoryNetwork": {
        "add_foreign": "add_address",
        "take_away": "remove_address",
        "where": "links_with",
        "on": "addresses_of",
    },
}
PYTHON_ARGUMENTS: Final = {
    ("Daemon", "expect_table"): {"wanted": "expected"},
    ("Server", "withholds_reply"): {"peer": "client"},
}
OPTIONS_FIELDS: Final = {"roll_back": "rollback", "state_dir": "dump_dir"}  # of the class `Options`
BEHAVIOURS: Final = {"deaf": "blackhole"}  # of the test kit's servers

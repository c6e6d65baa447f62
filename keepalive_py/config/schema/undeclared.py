"""Words that files may have, but that no block declares, so that no reference or schema offers them. Pure."""

from __future__ import annotations

from typing import Final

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

# Earlier names of our own keywords, with their successors. Users' files, saved generations and the versions
# in etcd still have them.
RENAMED_KEYWORDS: Final = {
    "bgp_announcer": {
        "rise": "announce_after",
        "fall": "withdraw_after",
        "warm_up": "initial_check_timeout",
        "hold_interface": "not_announced_interface",
    },
}

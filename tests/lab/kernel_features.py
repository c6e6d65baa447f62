"""Each feature that needs something of the kernel, and what a reload that adds it does on each host."""

import re

from keepalive_py.lab.waiting import eventually
from lab.chain import PORT, service

HOSTS = ("ipvs", "without_nftables", "old_nftables", "patched", "nftables", "dpvs")
WORKS, REFUSED, NAMED = "+", "R", "n"
EITHER = "?"  # it works or is named: not each test kernel has it
DENIED = "10.1.0.66"
DENY = f"deny_address_group bad {{\n{DENIED}\n}}\n"
# Its certificate is invalid, which is another problem: no worker has to start.
REPLICATION = (
    "session_replication {\nmember 10.2.0.2\nmember 10.2.0.9\ncertificate /etc/passwd\nkey /etc/passwd\n}\n"
)
NAT64 = (
    "local_address_group four {\n10.2.0.201\n}\nvirtual_server 2001:db8::64 80 {\nlb_algo rr\nlb_kind FNAT\n"
    "protocol TCP\nladdr_group_name four\nreal_server 10.2.0.11 80 {\n}\n}\n"
)


def other(*lines, version=4, method="NAT", **settings):
    return service(version, PORT, *lines, method=method, **settings)


# The outcomes in the order of HOSTS, a word of the refusal or the problem, a line for the running service,
# and further blocks.
FEATURES = {
    "access list": ("+RRR+R", "access list", "daddr_group_name bad", DENY),
    "limits": ("+RRR+R", "max_connections", "", other("max_connections 100")),
    "FULLNAT": ("+RR+++", "FULLNAT", "", other(method="FNAT")),
    "syn_proxy": ("+RR+++", "syn_proxy|FULLNAT", "", other("syn_proxy", method="FNAT")),
    "toa": ("+RR+++", "toa|FULLNAT", "", "toa {\ninsert {\n}\n}\n" + other(method="FNAT")),
    "DR": ("++++R+", "by DR", "", other(method="DR")),
    "GUE": ("+++RRR", "tunnel|by TUN", "", other(method="TUN type gue port 6080")),
    "IPv6": ("+++R+R", "IPv6", "", other(version=6)),
    "SCTP": ("+++R+R", "SCTP", "", other(protocol="SCTP")),
    "mh": ("+++R+R", "mh", "", other(scheduler="mh")),
    "thresholds": ("++++RR", "uthreshold", "", other(each="uthreshold 10")),
    "engine": (
        "???RRR",
        "engine",
        "",
        other("persistence_timeout 9", "persistence_engine sip", protocol="UDP"),
    ),
    "check_via_service": (
        "+nn?R+",
        "DR or TUN|by DR",
        "",
        other("check_via_service", "observe_clients", method="DR"),
    ),
    "redispatch": ("+++++n", "observe_clients", "redispatch", ""),
    "replication": ("+nnn+n", "`session_replication`", "", REPLICATION),
    "flowtable": ("nnnn?n", "flowtable", "", "flowtable {\n}\n"),
    "sync daemon": ("++++nn", "lvs_sync_daemon", "", "global_defs {\nlvs_sync_daemon up\n}\n"),
    "timeouts": ("+++++n", "lvs_timeouts", "", "global_defs {\nlvs_timeouts tcp 600\n}\n"),
    "expected_sessions": (
        "+++++n",
        "too small|`expected_sessions`",
        "",
        "global_defs {\nexpected_sessions 100\n}\n",
    ),
    "lvs_move_flows": ("+++++n", "expire_", "", "global_defs {\nlvs_move_flows\n}\n"),
    "default route": ("+++++n", "`require_default_route`", "", "global_defs {\nrequire_default_route\n}\n"),
    "vip_bind_dev": ("+++++n", "`vip_bind_dev` does not", "", other("vip_bind_dev lo")),
    "idle servers": ("+++++n", "inhibited", "", other("persistence_timeout 9", "inhibit_on_failure")),
    "local checks": (
        "+RR++R",
        "check_from_local_address|FULLNAT",
        "",
        other("check_from_local_address", method="FNAT"),
    ),
    "NAT64": ("RRRRR+", "family", "", NAT64),
}


def reload_to(daemon, text, word):
    """Return the outcome, or the text of an unexpected one."""

    def ends():
        return [line for line in daemon.lines() if line.startswith(("Reload complete", "Reload refused"))]

    before, position = len(ends()), len(daemon.lines())
    daemon.config.write_text(text)
    daemon.reload()
    (end,) = eventually(lambda: ends()[before:], within=120, what=daemon.tail)
    if end != "Reload complete":
        return REFUSED if re.search(word, end) else end
    lines = daemon.lines()[position:]
    complaints = [line for line in lines if line.startswith(("Problem: ", "IPVS cmd"))]
    if any(re.search(word, line) for line in complaints):
        return NAMED
    return next((line for line in complaints if line.startswith("IPVS cmd")), WORKS)


def is_expected(feature, host, outcome):
    expected = FEATURES[feature][0][HOSTS.index(host)]
    return outcome in (WORKS, NAMED) if expected == EITHER else outcome == expected

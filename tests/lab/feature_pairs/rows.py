"""The features, and rows in which each value of one meets each value of every other."""

from functools import cache
from itertools import cycle, product
from string import Template

import covertable

from keepalive_py.config.keywords.clients import NOT_RELAYED
from lab.deaths import LOCAL
from lab.reloads.configurations import Case, compose
from lab.topology import VIP

PORT, CHECK_PORT = 80, 7100
CLIENTS = {4: "10.1.0.0/24", 6: "fd01::/64"}
PREFIX = {4: "10.99.0.0/24", 6: "fd99::/64"}
OTHER_VIP = {4: "10.99.0.2", 6: "fd99::2"}  # of the group
OTHER_LOCAL = {4: "10.2.0.51", 6: "fd02::51"}  # of the second node
NETWORK = f"connect_port {CHECK_PORT}; connect_timeout 1.5"
LOGIN = f"{NETWORK}; user $user; username check"
# In these fragments `$` begins the name of a value: see `configuration`.
CHECKS = {
    "TCP_CHECK": NETWORK,
    "TCP_CHECK half_open": f"{NETWORK}; half_open",
    "HTTP_GET": f"{NETWORK}; url {{ path / }}",
    "SSL_GET": f"{NETWORK}; url {{ path / }}",
    "SMTP_CHECK": NETWORK,
    "REDIS_CHECK": NETWORK,
    "EXPECT_CHECK": f'{NETWORK}; send "hello"; expect "hello"',
    "AGENT_CHECK": f"{NETWORK}; agent_required",
    "TOA_CHECK": f"{NETWORK}; client $toa_client",
    "DNS_CHECK": f"{NETWORK}; name example.org",
    "UDP_CHECK": f"{NETWORK}; payload 01; require_reply",
    "PING_CHECK": "connect_timeout 1.5",
    "MISC_CHECK": 'misc_path "$home/ask $server"; misc_timeout 3; user $user',
    "PYTHON_CHECK": f"{NETWORK}; user $user; call $home/checks.py:connects",
    "MYSQL_CHECK": LOGIN,
    "PGSQL_CHECK": LOGIN,
    "LDAP_CHECK": f"{NETWORK}; user $user",
    "GRPC_CHECK": f"{NETWORK}; user $user",
    "FILE_CHECK": "track_file $name",
    "BFD_CHECK": "name $name",
}
BESIDE_CHECKS = {
    "FILE_CHECK": "track_file $name { file $home/$name; init_file 0; weight 0 }",
    "BFD_CHECK": "bfd_instance $name { neighbor_ip $server; min_rx 200; min_tx 200; idle_tx 1000 }",
}
TOA_CLIENT = {4: "198.18.0.9", 6: "2001:db8::9"}


def of_service(lines):
    return f"virtual_server $head {{ {lines} }}"


def of_node(lines):
    return f"global_defs {{ {lines} }}"


def switch(text):
    return {"off": "", "on": text}


GROUP = f"virtual_server_group web {{ $vip {PORT}; $other_vip {PORT} }}"
# Each feature has a fragment for each of its values.
FEATURES = {
    "dataplane": dict.fromkeys(("nftables", "ipvs"), ""),
    "method": {
        **{name: of_service(f"lvs_method {name}") for name in ("NAT", "DR", "TUN")},
        "FNAT": "local_address_group own { $local }" + of_service("lvs_method FNAT; laddr_group_name own"),
    },
    "family": {4: "", 6: ""},
    "check": dict.fromkeys(CHECKS, ""),
    "user": dict.fromkeys(("root", "nobody"), ""),
    "check_via_service": switch(of_node("check_via_service")),
    "clients": {"off": "", "observed": of_node("observe_clients"), "redispatch": of_node("redispatch")},
    "access": switch("allow_address_group known { $clients }" + of_service("waddr_group_name known")),
    "limits": switch(of_service("max_connections 1000; max_connection_rate 1000")),
    "persistence": switch(of_service("persistence_timeout 300")),
    "group": {"off": "", "addresses": GROUP, "marks": GROUP + of_node("nftables_ipvs")},
    "guards": {
        "off": "",
        "inhibit": of_service("alpha; inhibit_on_failure"),
        "slow_start": of_service("slow_start 1; damping_half_life 30"),
        "sorry_server": of_service(f"quorum 1; sorry_server $sorry {PORT}"),
    },
    "address": {
        "static": "",
        "vip_bind_dev": of_service("vip_bind_dev eth0"),
        "vrrp": "vrrp_instance web { interface eth0; virtual_router_id 9; version 3; advert_int 0.2; "
        "virtual_ipaddress { $vrrp } }",
        "bgp": "bgp_announcer { prefix $prefix; announce_after 0; hold_down 0; drain_time 0; "
        "state_directory $home/node/state }",
    },
    "syn_proxy": switch(of_node("syn_proxy_rate 0") + of_service("syn_proxy")),
    "toa": switch("toa { insert { } }"),
    "flowtable": switch("flowtable { }"),
    "replication": switch(
        "session_replication { member 10.2.0.1; member 10.2.0.2; local_range $range; "
        "certificate $home/cluster.pem; key $home/cluster.key }"
    ),
    "tables": {"owned": "", "unowned": of_node("nftables_unowned")},
    "mark": {"default": "", "moved": of_node("mark_bit 6")},
}
# The pairs that no row has. `-t --strict` refuses each with these words.
REFUSED = [
    *(({"dataplane": "nftables", "method": name}, name) for name in ("DR", "TUN")),
    *(({"syn_proxy": "on", "method": name}, "`syn_proxy`") for name in ("NAT", "DR", "TUN")),
    ({"flowtable": "on", "dataplane": "ipvs"}, "`flowtable`"),
    ({"flowtable": "on", "replication": "on"}, "`flowtable`"),
]
# Rows have these together, since each two of them work. `-t --strict` refuses them too, and the status
# must have that problem and no other.
NAMED = [
    ({"dataplane": "nftables", "group": "marks", "persistence": "on"}, "has its own persistence"),
    ({"dataplane": "ipvs", "access": "on", "tables": "unowned"}, "lifts the access lists"),
    (
        {"dataplane": "ipvs", "method": "FNAT", "group": "marks", "syn_proxy": "on"},
        "FNAT by address and port",
    ),
]
PLAIN = {name: next(iter(values)) for name, values in FEATURES.items()}


@cache
def array():
    """Return the rows, the same each time."""
    constraints = [
        {"operator": "or", "conditions": [{"operator": "ne", "left": k, "value": v} for k, v in pair.items()]}
        for pair, _ in REFUSED
    ]
    rows = covertable.make({name: list(each) for name, each in FEATURES.items()}, constraints=constraints)
    rows = [{name: row[name] for name in FEATURES} for row in rows]
    return rows + list(_relayed(rows))


def _relayed(rows):
    """A check takes another way only if method, keyword and user come together, which pairs do not ensure.
    Yield a row for each kind of check that the relay has not carried."""
    ways = cycle(product((4, 6), ("DR", "TUN")))
    for kind, lines in CHECKS.items():
        wanted = {"check": kind, "check_via_service": "on"} | ({"user": "nobody"} if "$user" in lines else {})
        is_there = any(wanted.items() <= row.items() and row["method"] in ("DR", "TUN") for row in rows)
        if NETWORK in lines and kind not in NOT_RELAYED and not is_there:
            yield PLAIN | wanted | dict(zip(("family", "method"), next(ways), strict=True), dataplane="ipvs")


def title(row):
    """Return the arguments that run this row."""
    return " ".join(f"{k}={v}".replace(" ", "+") for k, v in row.items() if v != PLAIN[k] or k == "dataplane")


def parse(words):
    pairs = (word.replace("+", " ").split("=") for word in words)
    return PLAIN | {name: {str(each): each for each in FEATURES[name]}[value] for name, value in pairs}


def address_of(number, family):
    return f"10.2.0.{10 + number}" if family == 4 else f"fd02::{10 + number}"


def configuration(row, home, local=LOCAL):
    """Return the text of a row. `home` is the directory of its other files."""
    family, kind = row["family"], row["check"]
    fragments = [FEATURES[name][value] for name, value in row.items()]
    fragments.append(
        of_service("protocol TCP; lvs_sched wrr; delay_loop 1; warmup 0; delay_before_retry 0.3")
    )
    check = f"real_server $server {PORT} {{ {kind.split()[0]} {{ {CHECKS[kind]} }} }}"
    for number in (1, 2):
        fragment = BESIDE_CHECKS.get(kind, "") + of_service(check)
        fragments.append(_fill(fragment, name=f"rs{number}", server=address_of(number, family)))
    values = {
        "head": f"{VIP[family]} {PORT}" if row["group"] == "off" else "group web",
        "vip": VIP[family], "prefix": PREFIX[family], "local": local[family],
        "vrrp": f"{'fe80::99;' * (family == 6)} {VIP[family]}; {OTHER_VIP[family]}",
        "sorry": address_of(9, family),
        "range": "10.2.0.48/29" if family == 4 else "fd02::50/125", "clients": CLIENTS[family],
        "other_vip": OTHER_VIP[family], "toa_client": TOA_CLIENT[family], "user": row["user"], "home": home,
    }  # fmt: skip
    return compose((Case("", "", "", (), (_fill(each, **values),)), 0, 0) for each in fragments).text


def _fill(fragment, **values):
    return Template(fragment).safe_substitute(values)

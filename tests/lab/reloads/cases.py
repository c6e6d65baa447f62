"""A case for each keyword that has an effect, or the reason why there is none.

The declarations say which keywords a block has, and give the texts of flags and switches. The tables here add
values that differ on the host of `network`, and what the keyword needs to show its effect.

Where a block can occur many times, each case has one of its own, in which nothing else changes. Keywords of
the other blocks are spread over the scenes `shared N`, so that none hides the effect of another.
"""

from __future__ import annotations

import hashlib
import os
from typing import Any

from keepalive_py.checkers import REGISTRY
from keepalive_py.config.blocks.vrrp.script import NO_TRACKERS
from keepalive_py.config.schema.value_types import Flag, Switch
from lab.reloads import servers
from lab.reloads.configurations import OWN, Case, declared

KEYWORDS = declared()
CASES: list[Case] = []
AT_STOP = "^after the stop: "
FIRST_RESULT = "it acts before the first result of a check, and a settled host has none of these"
ONLY_DPVS = "only DPVS implements it"
RENDERED = "it only changes the output of `keepalive-ctl render`"
AT_START = "it acts during the start"

# By the beginning of their path.
WITHOUT_CASE = {
    "toa/module": "modules and the program of a real server belong to the whole kernel, not to a namespace",
    "virtual_server/persistence_engine": "neither the nftables dataplane nor the test kernel has one",
    "virtual_server/dns_pool": "a reload drains servers that a start would not have; see tests/unit/pools",
    "virtual_server/drain_timeout": "no server leaves a pool here; see tests/unit/pools",
    "global_defs/expected_problem": "it only changes the status, which is not compared; see tests/unit/vrrp",
    **{
        f"vrrp_script/{kind}": "a reload treats it as a script; see tests/unit/vrrp/test_tracked_checks.py"
        for kind in REGISTRY
        if kind not in NO_TRACKERS
    },
    "global_defs/conntrack_memory": "the size of connection tracking belongs to the whole kernel",
    "global_defs/keep_idle_connections": "it acts only when the table of the whole kernel is full",
    "global_defs/expected_sessions": "the size of connection tracking belongs to the whole kernel",
    **{
        f"virtual_server/real_server/{kind}_CHECK": "each reload starts their workers anew; see tests/checks"
        for kind in ("PYTHON", "MYSQL", "PGSQL", "LDAP", "GRPC")
    },
}

# Values for keywords that need a restart. `alias` is a second name of the node's namespace.
FIXED = {
    "net_namespace": ("net_namespace node", "net_namespace alias"),
    "net_namespace_ipvs": ("net_namespace_ipvs node", "net_namespace_ipvs alias"),
    "instance": ("instance one", "instance two"),
    "use_pid_dir": ("use_pid_dir",),
    "dpvs": ("dpvs { }",),
    **{
        f"global_defs/{name}": tuple(f"global_defs {{ {name} {value} }}" for value in values)
        for name, values in {
            "nftables_ipvs": ("one", "two"), "nftables_ipvs_priority": (3, 4), "nftables_counters": ("",),
        }.items()
    },
    **{
        f"dpvs/{name}": tuple(f"dpvs {{ {name} {value} }}" for value in values)
        for name, values in {
            "agent": ("unix:/run/lab/1", "unix:/run/lab/2"), "device": ("a", "b"), "timeout": (1, 2),
            "vip_device": ("a", "b"), "manual_vips": ("",), "control_socket": ("/run/lab/1", "/run/lab/2"),
            "address": ("192.0.2.2/24", "192.0.2.3/24"),
            "route": ("default via 192.0.2.1", "default via ::2"),
        }.items()
    },
}  # fmt: skip


def V(*values: object, **options: Any) -> dict[str, Any]:  # noqa: N802
    """Describe a case. Two values are added and changed; of three, the first stands for a keyword that cannot
    be left out. `texts` replaces them with fragments, `also` adds to the context, `inner` to the block."""
    return {"values": values, **options}


def add(block: str, scene: str, context: str, place: str, table: dict[str, Any], **common: Any) -> None:
    """Add the cases of `table` for the keywords that the block declares."""
    for name, entry in table.items():
        path = f"{block}/{name}".removeprefix("/")
        for each in entry if isinstance(entry, list) else [entry]:
            if path in KEYWORDS:
                options = {"scene": scene, "context": context, **common, **each}
                CASES.append(
                    _case(path, tuple(filter(None, options.pop("place", place).split("|"))), **options)
                )


def _case(path, place, *, values, context, texts=None, also="", inner="", **options) -> Case:
    keyword = KEYWORDS[path]
    if not values and isinstance(keyword.kind, Switch):
        values = ("false", "true") if keyword.default is True else ("true", "false")
    elif not values and isinstance(keyword.kind, Flag):
        values = ("", "")
    texts = texts or ("", *(f"{keyword.name} {value}" for value in values))[-3:]
    inner = "".join(f"{head} {{ " for head in place) + inner + " }" * len(place)
    return Case(path, context=f"{context}; {also}; {inner}", place=place, texts=texts, **options)


def whole(one: str, other: str = "", **options: Any) -> dict[str, Any]:
    """Describe the case of a block by two fragments."""
    return V(texts=("", one, other or one), **options)


def defs(lines: str) -> str:
    return f"global_defs {{ {lines} }}"


BASE = defs("enable_script_security; script_user root")
NOTE = ('"/run/lab/bin/note N# one"', '"/run/lab/bin/note N# two"')
MAIL = defs(
    "smtp_server 10.2.9.1; notification_email { a@example.org }; notification_email_from n@example.org"
)
FIFO = defs('notify_fifo /run/out/events; notify_fifo_script "/run/lab/bin/reader all" root')
CPUS = sorted(os.sched_getaffinity(0))

# ------------------------------------------------------------ virtual servers

VS, RS, DEAD = "virtual_server 10.1.0.# 80", "real_server 10.2.0.# 80", "real_server 10.2.2.# 80"
PACE = "delay_loop 0.75; delay_before_retry 0.25; connect_timeout 9"
QUICK = "delay_loop 0.25; delay_before_retry 0.25; connect_timeout 2"  # a failing ping waits for that
HURRIED = "delay_loop 0.1; delay_before_retry 0.1; alpha"  # so the timeout makes the pace
FAIL = "fail 10.2.0.#"


def service(inner: str = f"{RS} {{ }}", head: str = VS, method: str = "lb_kind NAT") -> str:
    return f"{BASE}; {head} {{ lb_algo wrr; {method}; protocol TCP; {inner} }}"


def checked(server: str = RS, pace: str = PACE, inner: str = "") -> str:
    return f"{pace}; {server} {{ {inner}; TCP_CHECK {{ }} }}"


TWO = service(f"{RS} {{ weight 3 }} real_server 10.2.1.# 80 {{ }}")
FAILING = service(checked(pace=QUICK) + "real_server 10.2.1.# 80 { }")
BACKUP = "backup_real_server 10.2.1.# 80 { }"
ONLY_FAILING = service(checked(pace=QUICK))
WITH_DEAD = service(f"{RS} {{ }} {checked(DEAD)}")
ONLY_DEAD = service(checked(DEAD))
SILENT = "real_server 10.2.3.# 80"
PAGE = service(f"{PACE}; {RS} {{ HTTP_GET {{ url {{ path / }} }} }}")
LOCALS = "local_address_group N#a { 10.200.0.# lo } local_address_group N#b { 10.200.1.# lo }"
FULLNAT = LOCALS + service(checked(), method="lb_kind FNAT; laddr_group_name N#a")
CLIENTS = "; ".join(
    f"{kind}_address_group N#{name} {{ {lines} }}"
    for kind in ("allow", "deny")
    for name, lines in (("a", "10.77.#.1; 10.78.#.0/24"), ("b", "10.77.#.2-9"))
)

# The defaults that virtual and real servers have for their checks.
TIMES = {
    "retry": V(3, 1, stimulus=FAIL, shows=r"departures of 10\.2\.0\.#$"),
    "fall": V(4, 2, stimulus=FAIL, shows=r"departures of 10\.2\.0\.#$"),
    "rise": V(3, 1, stimulus=FAIL, shows=r"departures of 10\.2\.0\.#$"),
}
add("virtual_server", "services", FAILING, VS, TIMES)
add("virtual_server/real_server", "services", FAILING, f"{VS}|{RS}", TIMES)
add("virtual_server", "services", service(), VS, {
    "laddr_group_name": V("N#a", "N#b", "N#a", context=FULLNAT),
    "check_from_local_address": V(context=FULLNAT),
    "check_via_service": V(context=FULLNAT),
    "observe_clients": V(context=TWO),
    "redispatch": V(context=TWO),
    "max_connections": V(5000, 6000, shows="^nft .*limits.*open4"),
    "max_connection_rate": V(5000, 6000, shows="^nft .*limits.*admit"),
    "waddr_group_name": V("N#a", "N#b", also=CLIENTS),
    "daddr_group_name": V("N#a", "N#b", also=CLIENTS),
    "bypass_input_filter": V(unseen="it only acts on the status"),
    "vip_bind_dev": V("hold3", "hold4"),
    "syn_proxy": V(context=FULLNAT),
    "est_timeout": V(10, 20, unseen=ONLY_DPVS),
    "bps": V(10, 20, unseen=ONLY_DPVS),
    "limit_proportion": V(10, 20, unseen=ONLY_DPVS),
    "proxy_protocol": V("v1", "v2", context=FULLNAT, unseen=ONLY_DPVS),
    "quic": V(unseen=ONLY_DPVS),
    "expire_quiescent_conn": V(unseen=ONLY_DPVS),
    "depool_threshold": V("100%", "50%", context=FAILING, stimulus=FAIL),
    "slow_start": V(2, 0, context=FAILING, inner="weight 10", stimulus=FAIL),
    "damping_half_life": V(1, 2, unseen="it counts failures, which are live state"),
    "ip_family": V(
        "inet", "inet6", "inet", place="virtual_server fwmark 1#", shows=r"mark. 1#\b",
        context="virtual_server fwmark 1# { lb_algo wrr; lb_kind NAT; allow_empty }",
    ),
    "protocol": V("TCP", "UDP", "SCTP"),
    "lb_algo": V("rr", "mh", "wrr", context=TWO),
    "lb_kind": V(texts=("lb_kind NAT", "lb_kind FNAT; laddr_group_name N#a", "lb_kind NAT"), also=LOCALS),
    "persistence_timeout": V(30, 60),
    "persistence_granularity": V("255.255.255.0", "255.255.0.0", inner="persistence_timeout 30"),
    "delay_loop": V(0.25, 0.75, context=service(checked(pace="warmup 0"))),
    "delay_before_retry": V(0.25, 1, context=FAILING, stimulus=FAIL),
    "connect_timeout": V(
        0.1, 0.9, context=service(checked(SILENT, HURRIED))
    ),
    "warmup": V(0, 0.5, context=service(checked()), unseen=FIRST_RESULT),
    "alpha": V(context=service(checked()), unseen=FIRST_RESULT),
    "ha_suspend": V(context=service(checked())),
    "omega": V(inner=f"quorum_down {NOTE[0]}", shows=AT_STOP + ".*N# "),
    "inhibit_on_failure": V(context=WITH_DEAD),
    "quorum": V(2, 1, context=WITH_DEAD, inner="sorry_server 10.2.1.# 80"),
    "hysteresis": V(1, 0, context=FAILING, inner=f"weight 2; quorum 3; quorum_down {NOTE[0]}", stimulus=FAIL),
    "quorum_up": V(*NOTE, context=ONLY_FAILING, stimulus=FAIL),
    "quorum_down": V(*NOTE, context=ONLY_FAILING, stimulus=FAIL),
    "name": V("shop", "blog", unseen="only the API shows it"),
    "snmp_name": V("one", "two", unseen="the master agent here reads no values"),
    "virtualhost": V("one", "two", context=PAGE),
    "smtp_alert": V(context=ONLY_FAILING, also=MAIL, stimulus=FAIL, scene="shared 1"),
    "allow_empty": V(unseen="without it an empty service is an error, which a reload refuses"),
    "real_server": whole("real_server 10.2.1.# 80 { }", "real_server 10.2.1.# 81 { }"),
    "backup_real_server": whole(BACKUP, BACKUP.replace(" 80", " 81")),
    "failover_threshold": V(50, 100, context=WITH_DEAD, inner=BACKUP),
    "failover_up": V(*NOTE, context=ONLY_FAILING, inner=BACKUP, stimulus=FAIL),
    "failover_down": V(*NOTE, context=ONLY_FAILING, inner=BACKUP, stimulus=FAIL),
    "weight": V(2, 3),
    "sorry_server": V("10.2.0.# 80", "10.2.1.# 80", context=ONLY_DEAD),
    "sorry_server_inhibit": V(inner="sorry_server 10.2.1.# 80"),
    "ops": V(context=service().replace("TCP", "UDP")),
    **{f"flag-{number}": V() for number in (1, 2, 3)},
    **{
        f"{scheduler}-{flag}": V(context=TWO.replace("wrr", scheduler))
        for scheduler in ("sh", "mh") for flag in ("fallback", "port")
    },
})  # fmt: skip
add("virtual_server/real_server", "services", service(), f"{VS}|{RS}", {
    "weight": V(2, 0, context=TWO),
    "lvs_method": V("NAT", "FNAT", context=FULLNAT),
    "inhibit_on_failure": V(context=WITH_DEAD, place=f"{VS}|{DEAD}"),
    "notify_up": V(*NOTE, context=FAILING, stimulus=FAIL),
    "notify_down": V(*NOTE, context=FAILING, stimulus=FAIL),
    "alpha": V(context=service(checked()), unseen=FIRST_RESULT),
    "warmup": V(0, 0.5, context=service(checked()), unseen=FIRST_RESULT),
    "smtp_alert": V(context=FAILING, also=MAIL, stimulus=FAIL, scene="shared 2"),
    "snmp_name": V("one", "two", unseen="the master agent here reads no values"),
    "virtualhost": V("one", "two", context=PAGE),
    "delay_loop": V(0.25, 0.75, context=service(checked())),
    "delay_before_retry": V(1, 0.25, context=FAILING, stimulus=FAIL),
    "connect_timeout": V(
        0.1, 0.9, context=service(checked(SILENT, HURRIED)),
        place=f"{VS}|{SILENT}",
    ),
})  # fmt: skip
GROUPED = service(head="virtual_server group N#")
add("", "services", BASE, "", {
    "virtual_server": whole(service(), service(head="virtual_server 10.1.0.# 81")),
    "virtual_server_group": whole(
        "virtual_server_group N# { 10.1.0.# 80 }" + GROUPED,
        "virtual_server_group N# { 10.1.1.# 80; 10.1.0.# 80 }" + GROUPED,
    ),
    **{
        f"{kind}_address_group": V(
            texts=tuple(f"{kind}_address_group N# {{ {one} }}" for one in ("", "10.77.#.1", "10.77.#.0/24")),
            context=service(f"{word}_group_name N#; {RS} {{ }}"),
            loses="an empty list opens the service" if kind == "allow" else "",
        )
        for kind, word in (("allow", "waddr"), ("deny", "daddr"))
    },
    # Without clients, and after five seconds, no address stays for its sessions.
    "local_address_group": whole(
        FULLNAT, FULLNAT + "local_address_group N#a { 10.200.2.# lo }", scene="checks 4", patience=6
    ),
})  # fmt: skip

# ------------------------------------------------------------ checks

ASK = "/run/lab/bin/ask 10.2.0.#"
# The port of the real server, and what a check needs to pass.
CHECKS = {
    "TCP_CHECK": (servers.HTTP, ""),
    "HTTP_GET": (servers.HTTP, "url { path / }"),
    "SSL_GET": (servers.HTTPS, "url { path / }"),
    "MISC_CHECK": (servers.HTTP, f'misc_path "{ASK}"; misc_timeout 9'),
    "SMTP_CHECK": (servers.SMTP, ""),
    "DNS_CHECK": (servers.DNS, ""),
    "UDP_CHECK": (servers.UDP, ""),
    "PING_CHECK": (servers.HTTP, ""),
    "TOA_CHECK": (servers.HTTP, "report_only"),
    "AGENT_CHECK": (servers.AGENT, f"agent_required; connect_port {servers.AGENT}"),
    "REDIS_CHECK": (servers.HTTP, ""),
    "FILE_CHECK": (servers.HTTP, "track_file N#a; weight 1"),
    "BFD_CHECK": (servers.HTTP, "name N#a"),
    "EXPECT_CHECK": (servers.HTTP, r'send "GET / HTTP/1.0\r\n\r\n"; expect 200'),
}
BFD = "min_rx 100; min_tx 100; idle_tx 1000"
SOURCES = {
    "FILE_CHECK": "track_file N#a { file /run/lab/tracked/2 } track_file N#b { file /run/lab/tracked/3 }",
    "BFD_CHECK": f"bfd_instance N#a {{ neighbor_ip 10.2.0.#; {BFD} }}"
    "bfd_instance N#b { neighbor_ip 10.2.2.# }",
}
REQUEST = {
    "virtualhost": V("one", "two"),
    "http_header": V("X-Lab one", "X-Lab two"),
    "tls_compliant": V(),
}
URL = {
    **REQUEST,
    "path": V("/", "/one", "/two"),
    "http_method": V("POST", "GET"),
    "http_body": V("one", "two", inner="http_method POST"),
    "digest": V("0" * 32, hashlib.md5(servers.BODY).hexdigest()),
    "status_code": V(404, 200),
    "regex": V("delta", "beta"),
    "regex_no_match": V(inner="regex beta"),
    "regex_options": V("caseless", "dotall", inner="regex BETA"),
    "regex_min_offset": V(9, 2, inner="regex beta"),
    "regex_max_offset": V(2, 9, inner="regex beta"),
}
TRUSTING = "sni_name server; tls_verify"


def add_check(kind: str) -> None:
    port, needs = CHECKS[kind]

    def of(server: str = "10.2.0.#", pace: str = PACE, lines: str = needs) -> dict[str, str]:
        head = f"real_server {server} {port}"
        context = SOURCES.get(kind, "") + service(f"{pace}; retry 1; {head} {{ {kind} {{ {lines} }} }}")
        return {"context": context, "place": f"{VS}|{head}|{kind}"}

    # Silence passes a UDP check, and a fresh start is read before the default timeout would have ended.
    quick, silent = of(pace=QUICK), of("10.2.3.#", HURRIED + "; connect_timeout 0.5" * (kind == "UDP_CHECK"))
    # A server that refuses costs no dialogue, and must stay down through each change.
    cheap = (
        of("10.2.2.#") if kind in ("HTTP_GET", "SSL_GET", "SMTP_CHECK", "REDIS_CHECK", "EXPECT_CHECK") else {}
    )
    ports = (port, port + 1, port + 2)[kind != "AGENT_CHECK" :]
    no_port = "a ping has no port" if kind == "PING_CHECK" else ""
    no_mark = "a ping has no mark, as in keepalived" if no_port else ""
    connection = {
        "connect_ip": V("10.2.1.#", "10.2.4.#"),
        "connect_port": V(*ports, unseen=no_port),
        "bindto": V("172.16.1.11", "172.16.1.12"),
        "bind_port": V("10#", "11#", inner="bindto 172.16.1.11", unseen=no_port),
        "bind_if": V("eth5", "eth6"),
        "fwmark": V(1, 2, unseen=no_mark, loses=no_mark),
    }
    table = {
        **{name: {**entry, **quick} for name, entry in TIMES.items()},
        **{name: {**entry, **cheap} for name, entry in connection.items()},
        **REQUEST,
        "delay_loop": V(0.25, 0.75),
        "delay_before_retry": V(1, 0.25, **quick, stimulus=FAIL),
        "connect_timeout": V(0.1, 0.9, **silent),
        "warmup": V(0, 0.5, **cheap, unseen=FIRST_RESULT),
        "alpha": V(**cheap, unseen=FIRST_RESULT),
        "log_all_failures": V(**quick, stimulus=FAIL),
        "nb_get_retry": V(1, 3, 1, **quick, stimulus=FAIL),
        "half_open": V(),
        "proxy_protocol": V("v1", "v2"),
        "http_protocol": V("1.1", "1.0C"),
        "enable_sni": V(inner="virtualhost one", unseen="" if kind == "SSL_GET" else "there is no TLS"),
        "sni_name": V("one", "two", unseen="" if kind == "SSL_GET" else "there is no TLS"),
        "fast_recovery": V(unseen="it acts between the urls of a server that is down"),
        "url": whole("url @2 { path /one }", "url @2 { path /two }"),
        "tls_verify": V(inner="sni_name server"),
        "tls_ca": V("/run/lab/tls/1.pem", "/run/lab/tls/2.pem", inner=TRUSTING),
        "misc_path": V(f'"{ASK}"', f'"{ASK} one"', f'"{ASK} two"'),
        "misc_timeout": V(
            9, 1, 9, **of(pace="delay_loop 0.75; delay_before_retry 0.25", lines=f'misc_path "{ASK} x 1.3"')
        ),
        "misc_dynamic": V(**of(lines='misc_path "/run/lab/bin/exit 7"; misc_timeout 9')),
        "user": V("nobody", "daemon"),
        "helo_name": V("one", "two"),
        "host": V(*(f"{{ connect_ip 10.2.{net}.# }}" for net in (0, 1, 4))),
        "type": V("A", "MX"),
        "name": V("N#a", "N#b", "N#a") if kind == "BFD_CHECK" else V("one.example", "two.example"),
        "payload": V("0a", "0b"),
        "require_reply": V("ff", "01"),
        "min_reply_length": V(9, 2, inner="require_reply 01"),
        "max_reply_length": V(2, 9, inner="require_reply 01"),
        "track_file": V("N#a", "N#b", "N#a"),
        "weight": V(2, 3),
        "layout": V("ucloud", "toa6"),
        "option_kind": V(200, 201),
        "page": V("/one", "/two"),
        "client": V("192.0.2.1", "192.0.2.2"),
        "report_only": V(),
        "agent_send": V("one", "two"),
        "agent_required": V(**of("10.2.2.#"), stays=OWN),  # without a result, health stays
        "username": V("one", "two", inner="password secret"),
        "password": V("one", "two"),
    }  # fmt: skip
    if kind == "EXPECT_CHECK":
        secure = f"connect_port {servers.HTTPS}"
        table |= {
            "send": whole("send PING1; expect PONG", "send PING2; expect PONG", **of(lines="")),
            "expect": V("delta", "beta"),
            "expect_regex": V("d.lta", "b.ta"),
            "tls": V(inner=secure),
            "starttls": whole(f"starttls; {needs}", **of(lines=secure)),
            "sni_name": V("one", "two", inner=f"{secure}; tls"),
            "tls_verify": V(inner=f"{secure}; tls; sni_name server"),
            "tls_ca": V("/run/lab/tls/1.pem", "/run/lab/tls/2.pem", inner=f"{secure}; {TRUSTING}"),
        }
    block, scene, plain = (
        f"virtual_server/real_server/{kind}",
        "checks 5" if kind == "EXPECT_CHECK" else f"checks {list(CHECKS).index(kind) % 4 + 1}",
        of(),
    )
    add(block, scene, plain["context"], plain["place"], table)
    add(f"{block}/url", scene, plain["context"], f"{plain['place']}|url", URL)
    hosts = {
        **connection,
        "connect_timeout": V(0.1, 0.9, context=silent["context"], place=silent["place"] + "|host"),
    }
    add(f"{block}/host", scene, plain["context"], f"{plain['place']}|host", hosts)
    head = f"real_server 10.2.0.# {port}"
    context = SOURCES.get(kind, "") + service(f"{PACE}; {head} {{ }}")
    fragment = f"{kind} {{ {needs.replace('N#a', 'N#b')} }}"
    add("virtual_server/real_server", scene, context, f"{VS}|{head}", {kind: whole(fragment)})


for each_kind in REGISTRY:
    if each_kind in CHECKS:
        add_check(each_kind)

# ------------------------------------------------------------ VRRP

VI = "vrrp_instance N#"
NO_REPEAT = "garp_master_delay 0; garp_lower_prio_delay 0;"
VERSION_2 = {"patience": 4.5}  # it has whole seconds


def instance(lines: str = "", addresses: str = "10.3.0.#", without: str = "") -> str:
    usual = f"interface eth0; virtual_router_id #; priority 100; version 3; advert_int 0.2; {NO_REPEAT}"
    kept = ";".join(
        line for line in usual.split(";") if line.strip().partition(" ")[0] not in without.split()
    )
    return f"{BASE}; {VI} {{ {kept}; virtual_ipaddress {{ {addresses} }} {lines} }}"


PLAIN, OLD = instance(), instance("version 2", without="version advert_int")
PEER = "unicast_peer { 172.16.0.2 }"
UNICAST = instance(f"unicast_src_ip 172.16.0.1; {PEER}")
UNICAST_6 = instance("unicast_src_ip fd00::1; unicast_peer { fd00::2 }", "fd03::#")
OWNER = instance("priority 255", without="priority")
EXTRA = instance(addresses="10.3.0.#; 10.3.1.# dev eth2")
HIGHER, LOWER, UNPLUG = "higher #", "lower #", "unplug, unplug #"
ON_LINK = instance("track_interface { eth4 }")
WEIGHTED = instance("track_interface { eth4 weight -10 }")
KEYS = f"key 1 {'a' * 32}; key 2 {'b' * 32}; active_key 1"
REPEATED = "garp_master_refresh 1"
SOON = "it needs a pause of the whole host"

# Keywords of an instance that have a default in `global_defs`, with the scene of that.
WITH_DEFAULTS = {
    "garp_master_delay": (1, V(1, 0, context=instance(without="garp_master_delay"), stimulus=HIGHER)),
    "garp_master_repeat": (2, V(2, 3, stimulus=HIGHER)),
    "garp_master_refresh": (6, V(1, 600)),
    "garp_master_refresh_repeat": (1, V(2, 3, context=instance(REPEATED))),
    "garp_lower_prio_delay": (2, V(1, 0, context=instance(without="garp_lower_prio_delay"), stimulus=LOWER)),
    "garp_lower_prio_repeat": (1, V(2, 3, stimulus=LOWER)),
    "garp_extra_if": (2, V("all 1", "all 600", context=EXTRA)),
    "down_timer_adverts": (3, V(9, 3, stimulus=HIGHER)),
    "lower_prio_no_advert": (2, V(stimulus="insist #")),
    "higher_prio_send_advert": (1, V(stimulus="higher # 172.16.0.4")),
    "owner_ignore_adverts": (2, V(context=OWNER, stimulus=HIGHER)),
    "check_unicast_src": (1, V(context=UNICAST, stimulus="higher # 172.16.0.3")),
    "notify_priority_changes": (3, V(context=WEIGHTED, also=FIFO, stimulus=UNPLUG)),
}
add("vrrp_instance", "vrrp 1", PLAIN, VI, {name: entry for name, (_, entry) in WITH_DEFAULTS.items()})
for each_name, (each_number, each_entry) in WITH_DEFAULTS.items():
    add("global_defs", f"shared {each_number}", PLAIN, "global_defs", {f"vrrp_{each_name}": each_entry})

TRACKED = {
    "script": 'vrrp_script N#a { script "/run/lab/bin/exit 0"; timeout 9 }',
    "process": "vrrp_track_process N#a { process waiting }",
    "file": "track_file N#a { file /run/lab/tracked/2 }",
    "bfd": f"bfd_instance N#a {{ neighbor_ip 10.2.0.#; {BFD} }}",
}
STATES = {
    "notify_retry": V(1, 2, unseen="no notify script fails here"),
    "track_interface": V("{ eth3 weight -10 }", "{ eth3 weight -20 }"),
    **{f"track_{kind}": V("{ N#a weight 10 }", "{ N#a weight 20 }", also=text) for kind,
        text in TRACKED.items()},
    "track_service": [
        V("{ 10.1.0.#:80 weight 10 }", "{ 10.1.0.#:80 weight 20 }", also=service()),
    ],
    "notify_master": V(*NOTE, stimulus=HIGHER),
    "notify_backup": V(*NOTE, stimulus=HIGHER),
    "notify_fault": V(*NOTE, stimulus=UNPLUG, also=ON_LINK),
    "notify_stop": V(*NOTE, shows=AT_STOP + ".*N# "),
    "notify": V(*NOTE, stimulus=HIGHER),
    "smtp_alert": V(also=MAIL, stimulus=HIGHER),
}  # fmt: skip
add("vrrp_instance", "vrrp 1", PLAIN, VI, STATES)
TRACKING = [
    service(head=f"virtual_server 10.1.0.# {port}") + instance(f"track_service {{ 10.1.0.#:{port} }}")
    for port in (80, 81)
]
add("", "vrrp 1", PLAIN, "", {"virtual_server": whole(*TRACKING)})
SECOND = "vrrp_instance N#b { interface eth2; virtual_router_id #; version 3; advert_int 0.2; " + NO_REPEAT
SECOND += "virtual_ipaddress { 10.3.1.# } }"
SYNC = "vrrp_sync_group N#g"
GROUP = f"{PLAIN} {SYNC} {{ group {{ N# }} sync_group_tracking_weight }}"
add("vrrp_sync_group", "vrrp 2", GROUP, SYNC, {
    **STATES,
    "notify_priority_changes": V(also=FIFO + WEIGHTED, stimulus=UNPLUG),
    "group": V(texts=("", "group { N#b }", "group { N#b }"), also=SECOND, stimulus=HIGHER),
    "sync_group_tracking_weight": V(
        also=TRACKED["script"] + instance("track_script { N#a weight 10 }"),
        loses="without it the script is ignored",
    ),
})  # fmt: skip
add("vrrp_instance", "vrrp 1", PLAIN, VI, {
    "state": V("MASTER", "BACKUP", context=instance(without="priority")),
    "interface": V("eth0", "eth2", "eth0", moves=r"vrid #\b"),
    "virtual_router_id": V("#", 249, "#", moves=r"10\.3\.0\.#/"),
    "priority": V(150, 50),
    "advert_int": V(0.2, 0.6, context=instance(without="advert_int"), **VERSION_2),
    "version": V(3, 2, context=instance(without="version advert_int"), **VERSION_2),
    "native_ipv6": V(context=instance(addresses="fd03::#"), unseen="the addresses decide the family"),
    "virtual_ipaddress": [
        V("{ 10.3.1.# }", "{ 10.3.1.#/32 label eth0:# scope link }"),
        V(texts=tuple(f"virtual_ipaddress {{ {each} }}" for each in (
            "10.5.#.1/24; 10.5.#.2/24", "10.5.#.2/24; 10.5.#.3/24", "10.5.#.3/24; 10.5.#.1/24"
        ))),
    ],
    "virtual_ipaddress_excluded": V("{ 10.3.1.# }", "{ fd03::#/64; 10.3.1.# }"),
    "virtual_routes": V("{ 10.6.0.#/32 via 172.16.0.2 }", "{ 10.6.0.#/32 via 172.16.0.3 }"),
    "virtual_rules": V("{ from 10.6.0.# table 7 priority # }", "{ from 10.6.0.# table 8 priority # }"),
    "nopreempt": V(stimulus="higher # 172.16.0.2 25"),
    "preempt": V(unseen="it is the default"),
    "preempt_delay": V(9, 0, stimulus="higher # 172.16.0.2 25"),
    "unicast_peer": V("{ 172.16.0.2 }", "{ 172.16.0.2; 172.16.0.3 }"),
    "unicast_src_ip": [V("172.16.0.11", "172.16.0.1", inner=PEER)],
    "mcast_src_ip": V("172.16.0.11", "172.16.0.12"),
    "track_src_ip": V(inner="mcast_src_ip 172.16.0.99"),
    "unicast_ttl": [V(10, 20, context=UNICAST), V(10, 20, context=UNICAST_6)],
    "unicast_fault_no_peer": V(),
    "old_unicast_checksum": V("", "never", context=UNICAST),
    "v3_checksum_as_v2": V(),
    "mcast_dst_ip": V("224.0.0.118", "224.0.0.119"),
    "dont_track_primary": V(context=instance("interface eth4", without="interface"), stimulus=UNPLUG),
    "strict_mode": V(),
    "promote_secondaries": V(context=instance("interface eth5", without="interface"), shows="eth5/promote"),
    "use_vmac": [V("", "N#v"), V("group 5", "group 6")],
    "use_vmac_addr": V(context=EXTRA, inner="use_vmac"),
    "vmac_xmit_base": V(inner="use_vmac"),
    "notify_deleted": V(*NOTE, unseen="no fresh start removes an instance"),
    "notify_master_rx_lower_pri": V(*NOTE, stimulus=LOWER),
    "timer_expired_backup": V(50, 60, inner="nopreempt", unseen=SOON),
    "accept": V(unseen="it is the default"),
    "no_accept": V(),
    "no_virtual_ipaddress": V(unseen="it only silences a message"),
    "authentication": V(
        "{ auth_type PASS; auth_pass one }", "{ auth_type AH; auth_pass one }", context=OLD, **VERSION_2
    ),
    "auth_hmac": V(f"{{ {KEYS} }}", f"{{ key 3 {'c' * 32}; active_key 3 }}"),
})  # fmt: skip
add("vrrp_instance/authentication", "vrrp 1", OLD, f"{VI}|authentication", {
    "auth_type": V("PASS", "AH", "PASS", inner="auth_pass one"),
    "auth_pass": V("one", "two", "three", inner="auth_type PASS"),
}, **VERSION_2)  # fmt: skip
add("vrrp_instance/auth_hmac", "vrrp 1", instance(f"auth_hmac {{ {KEYS} }}"), f"{VI}|auth_hmac", {
    "key": V(*(f"1 {each * 32}" for each in "abc"), unseen="the reader does not know the keys"),
    "active_key": V(1, 2, 1),
    "time_window": V(10, 20, unseen="the peer here does not sign"),
    "anti_replay": V("monotonic", "time", unseen="the peer here does not sign"),
    "mode": V("permissive", "receive-only", stimulus=HIGHER),
})  # fmt: skip

SCRIPT = "vrrp_script N#"
SCRIPTED = (
    instance("track_script { N# }") + f'{SCRIPT} {{ script "{ASK}"; interval 0.4; timeout 9; weight -10 }}'
)
add("vrrp_script", "vrrp 2", SCRIPTED, SCRIPT, {
    "script": V(f'"{ASK}"', f'"{ASK} one"', f'"{ASK} two"'),
    "interval": V(0.25, 1),
    "timeout": V(3, 0.1, context=SCRIPTED.replace(ASK, f"{ASK} x 0.6")),
    "rise": V(3, 1, stimulus=FAIL),
    "fall": V(3, 1, stimulus=FAIL),
    "init_fail": V(unseen=FIRST_RESULT),
    "weight": V(10, "20 reverse"),
    "user": V("nobody", "daemon"),
})  # fmt: skip
PROCESS = "vrrp_track_process N#"
WATCHED = instance("track_process { N# }") + f"{PROCESS} {{ process waiting; weight 10 }}"
COMMAND = WATCHED.replace("process waiting", "process /run/lab/bin/waiting 10")
LATER = "no process comes or goes here"
add("vrrp_track_process", "vrrp 2", WATCHED, PROCESS, {
    "process": V("waiting", "absent", "waiting"),
    "param_match": V("initial", "partial", context=COMMAND, inner="full_command"),
    "quorum": V(3, 2),
    "quorum_max": V(1, 2),
    "terminate_delay": V(1, 2, unseen=LATER),
    "fork_delay": V(1, 2, unseen=LATER),
    "delay": V(1, 2, unseen=LATER),
    "full_command": V(),
    "weight": V(10, 20),
})  # fmt: skip
add("track_file", "vrrp 2", instance("track_file { N# }"), "track_file N#", {
    "file": V(*(f"/run/lab/tracked/{name}" for name in "023")),
    "weight": V(2, 3, inner="file /run/lab/tracked/2"),
    "init_file": V(
        texts=tuple(f"file /run/lab/tracked/N#{text}" for text in ("a", "b; init_file 3", "c; init_file 5")),
        loses="without it the case names a file that does not exist",
    ),
})  # fmt: skip
SESSION = "bfd_instance N#"


def session(lines: str) -> str:
    return f"{SESSION} {{ {lines}; weight 5 }}" + instance("track_bfd { N# }")


add("bfd_instance", "vrrp 2", session(f"neighbor_ip 10.2.0.#; {BFD}"), SESSION, {
    "neighbor_ip": V("10.2.0.#", "10.2.2.#", "10.2.0.#"),
    "source_ip": V("172.16.1.11", "172.16.1.12", moves="vrid # priority", scene="shared 9"),
    "min_rx": V(200, 300),
    "min_tx": V(200, 600),
    "idle_tx": V(5000, 1000, context=session("neighbor_ip 10.2.2.#")),
    "multiplier": V(7, 9),
    "passive": V(context=session("neighbor_ip 10.2.2.#")),
    "ttl": V(100, 200),
    "max_hops": V(5, 1, context=session(f"neighbor_ip 10.2.1.#; {BFD}")),
    "multihop": V(moves="vrid # priority"),
    "authentication": V(texts=("", *["authentication simple; password 1 one"] * 2)),
    "password": V("1 one", "2 two", "1 one", inner="authentication simple"),
    "weight": V(10, 20),
    "vrrp": V(unseen="each session serves VRRP and checks"),
    "checker": V(unseen="each session serves VRRP and checks"),
})  # fmt: skip


def paced(link: str, lines: str, address: str = "10.3.0.#") -> dict[str, str]:
    addresses = "10.3.1.#" + f"}} virtual_ipaddress_excluded {{ {address} dev {link}"
    return {"context": instance(addresses=addresses), "inner": lines}


add("garp_group", "vrrp 2", "", "garp_group @#", {
    "garp_interval": V(0.01, 0.3, 0.01, **paced("eth1", "interface eth1")),
    "gna_interval": V(0.01, 0.3, 0.01, **paced("eth6", "interface eth6", "fd03::#")),
    "interface": V("hold3", "eth5", "hold3", **paced("eth5", "garp_interval 0.3")),
    "interfaces": V(
        "{ hold4 }", "{ eth2 }", "{ hold4 }", **paced("eth2", "garp_interval 0.3"), scene="shared 4"
    ),
}, stimulus=HIGHER)  # fmt: skip
STATIC = "static_ipaddress { 10.6.1.# dev eth0 track_group N#t }"
add("track_group", "vrrp 2", PLAIN + SECOND + STATIC, "track_group N#t", {
    "group": V("{ N# }", "{ N#b }", "{ N# }", stimulus="steal 10.6.1.# #"),
})  # fmt: skip
RENAMED = [
    session(f"neighbor_ip 10.2.0.#; {BFD}")
    .replace("{ N# }", f"{{ {name} }}")
    .replace(SESSION, f"bfd_instance {name}")
    for name in ("N#a", "N#b")
]
add(
    "",
    "vrrp 2",
    BASE,
    "",
    {"bfd_instance": whole(RENAMED[0], RENAMED[1].replace("weight 5", "weight 5; ttl 254"))},
)
add("", "vrrp 2", BASE, "", {
    "vrrp_instance": whole(PLAIN, instance("priority 90", without="priority").replace("N#", "N#renamed")),
    "vrrp_sync_group": whole(f"{SYNC} {{ group {{ N#; N#b }} }}", also=PLAIN + SECOND, stimulus=HIGHER),
    **{
        block: whole(TRACKED[kind] + instance(f"track_{kind} {{ N#a weight 10 }}"), also=PLAIN)
        for block, kind in (
            ("vrrp_script", "script"), ("vrrp_track_process", "process"), ("track_file", "file"),
            ("bfd_instance", "bfd"),
        )
    },
    "static_ipaddress": V("{ 10.6.0.# dev eth0 }", "{ 10.6.0.# dev eth2 }"),
    "static_routes": V("{ 10.6.0.#/32 via 172.16.0.2 }", "{ 10.6.0.#/32 via 172.16.0.2 metric 5 }"),
    "static_rules": V("{ from 10.6.0.# table 7 priority # }", "{ from 10.6.0.# table 8 priority # }"),
    "track_group": whole(
        "track_group N#t { group { N# } }" + STATIC, also=PLAIN, stimulus="steal 10.6.1.# #"
    ),
    "garp_group": whole(
        "garp_group @# { interface eth6; garp_interval 0.3 }", context=paced("eth6", "")["context"],
        stimulus=HIGHER,
        scene="shared 4",
    ),
    "interface_up_down_delays": V(
        "{ eth4 2.5 }", "{ eth4 0.1 }", context=instance("advert_int 1; track_interface { eth4 }",
            without="advert_int"),
        stimulus=UNPLUG, scene="shared 4", **VERSION_2,
    ),
})  # fmt: skip

# ------------------------------------------------------------ global_defs

MAIN, CHILD = "^process main ", "^process vrrp "
LATE = "it acts when the daemon is late"
VALUES = "the master agent here reads no values"
SNMP = {"shows": "^snmp subtrees", "context": PLAIN + service()}
MAILING = {"context": FAILING, "also": MAIL, "stimulus": FAIL}
ASKING = service(f'{PACE}; {RS} {{ MISC_CHECK {{ misc_path "{ASK}"; misc_timeout 9 }} }}')
COOKIES = {"context": FULLNAT, "inner": f"}} {VS} {{ syn_proxy", "shows": "^nft .*syn_proxy"}
DUMP = {"stimulus": "dump", "shows": "^dump "}
BUS = {"also": defs("enable_dbus"), "stimulus": "bus", "programs": ("dbus",), "shows": "^bus "}
VMAC = instance("use_vmac")


def fifo_cases(name: str, scene: str) -> dict[str, Any]:
    reader, events = (
        f'{name}_script "/run/lab/bin/reader {name}"',
        {"context": PLAIN + FAILING, "scene": scene},
    )
    return {
        name: V(
            texts=("", *(f"{name} /run/out/{name}{n}; {reader}" for n in (1, 2))), **events,
            stimulus=f"{FAIL}, {HIGHER}",
        ),
        f"{name}_script": V(
            *(f'"/run/lab/bin/reader {word}"' for word in ("zero", "one", "two")), context=PLAIN + FAILING,
            inner=f"{name} /run/out/{name}", stimulus=f"{FAIL}, {HIGHER}", scene="shared 5",
        ),
    }  # fmt: skip


def shared(
    number: int, table: dict[str, Any], block: str = "global_defs", context: str = PLAIN, **common
) -> None:
    add(block, f"shared {number}", context, block.replace("/", "|"), table, **common)


shared(1, {
    "process_name": V("one", "two", shows=MAIN + "name"),
    "checker_priority": V(-6, -7, shows=MAIN + "nice"),
    "checker_cpu_affinity": V(CPUS[0], CPUS[-1], shows=MAIN + "cpus"),
    "vrrp_process_name": V("three", "four", shows=CHILD + "name"),
    "vrrp_rt_priority": V(11, 12, shows=CHILD + "realtime"),
    "state_dump_file": V("/run/out/1/state", "/run/out/2/state", **DUMP),
    "router_id": V("one", "two", **MAILING, shows="^mail "),
    "startup_script": V('"/run/lab/bin/note boundary"', '"/run/lab/bin/note boundary two"', unseen=AT_START),
    "shutdown_script": V(*(each.replace("N#", "boundary") for each in NOTE), shows=AT_STOP + "note"),
    "vrrp_mcast_group6": V("ff02::112", "ff02::113", context=instance(addresses="fd03::#")),
    "default_interface": V("eth2", "eth1", also="static_ipaddress { 10.6.0.# }"),
    "vmac_prefix": V("one", "two", context=VMAC),
    "enable_snmp_vrrp": V(**SNMP),
    "syn_proxy_rate": V(10, 20, **COOKIES),
    "set_supplementary_groups": V(unseen="no account of a test has further groups"),
    **fifo_cases("lvs_notify_fifo", "shared 1"),
})  # fmt: skip
shared(2, {
    "checker_process_name": V("one", "two", shows=MAIN + "name"),
    "checker_no_swap": V(shows=MAIN + "locked"),
    "vrrp_cpu_affinity": V(CPUS[0], CPUS[-1], shows=CHILD + "cpus"),
    "stats_dump_file": V("/run/out/1/stats", "/run/out/2/stats", **DUMP),
    "smtp_helo_name": V("one", "two", **MAILING, shows="^mail "),
    "shutdown_script_timeout": V(
        1, 9, inner='shutdown_script "/run/lab/bin/slow"', shows=AT_STOP + "note .*slow"
    ),
    "startup_script_timeout": V(1, 9, unseen=AT_START),
    "use_symlink_paths": V(context=ASKING.replace("bin/ask", "bin/link")),
    "nftables": V("one", "two", context=instance("no_accept")),
    "vmac_addr_prefix": V("one", "two", context=EXTRA + instance("use_vmac; use_vmac_addr")),
    "enable_snmp_checker": V(**SNMP),
    "require_default_route": V(unseen="it only acts when the route is lost"),
    "mark_bit": V("29", "3", context=service(f"redispatch; {RS} {{ }}"), shows="^nft .*clients"),
    "nftables_unowned": V(context=service(), shows="^nft .*flush_guard"),
    "bypass_input_filter": V(unseen="it only acts on the status"),
    "syn_proxy_mss": V(1300, 1400, **COOKIES),
    "log_unknown_vrids": V(stimulus="stranger #", shows="^logs strangers"),
    **fifo_cases("vrrp_notify_fifo", "shared 2"),
})  # fmt: skip
shared(3, {
    "process_names": V(shows="^process .* name"),
    "checker_rt_priority": V(1, 2, shows=MAIN + "realtime"),
    "vrrp_no_swap": V(shows=CHILD + "locked"),
    "json_dump_file": V("/run/out/1/json", "/run/out/2/json", **DUMP),
    "notification_email_from": V("one@example.org", "two@example.org", **MAILING, shows="^mail "),
    "smtp_alert_vrrp": V(also=MAIL, stimulus=HIGHER),
    "script_user": V("root", "nobody", "daemon", context=ASKING, also=defs(
        'lvs_notify_fifo /run/out/own nobody; lvs_notify_fifo_script "/run/lab/bin/reader own"'
    )),
    "vrrp_mcast_group4": V("224.0.0.118", "224.0.0.119"),
    "vrrp_min_garp": V(stimulus=HIGHER),
    "disable_local_igmp": V(context=VMAC, shows="^nft ip keepalived"),
    "enable_snmp_rfcv2": V(**SNMP),
    "syn_proxy_wscale": V(5, 6, **COOKIES),
    "enable_dbus": V(**{**BUS, "also": ""}),
})  # fmt: skip
shared(4, {
    "umask": V("022", "027", shows="^process .* umask"),
    "json_version": V(2, 1, **DUMP),
    "smtp_server": V("10.2.9.1", "10.2.9.2 26", **MAILING, shows="^mail "),
    "vrrp_version": V(3, 2, context=instance(without="version advert_int"), **VERSION_2),
    "enable_snmp_rfcv3": V(**SNMP),
    "dbus_service_name": V("org.one", "org.two", **BUS),
    "config_save_dir": V("/run/out/1", "/run/out/2", shows="^file /run/out/[12]/"),
    "max_auto_priority": V(1, 2, inner="min_auto_priority_delay 10000000", unseen=LATE),
    "vrrp_priority": V(-6, -7, unseen="it counts only where a real-time priority is refused"),
    "rs_init_notifies": V(unseen=FIRST_RESULT),
    "dynamic_interfaces": V(unseen="it only silences a message"),
    "allow_empty": V(unseen="without it an empty service is an error, which a reload refuses"),
    "reload_check_config": V("/run/out/check1", "/run/out/check2", unseen="it acts on a file with errors"),
    "include_check": V("read", "match", unseen="it acts on a file with errors"),
    "reload_file": V("/run/out/flag1", "/run/out/flag2", unseen="the file exists only during a reload"),
    **fifo_cases("notify_fifo", "shared 4"),
})  # fmt: skip
shared(5, {
    "lvs_process_name": V("zero", "one", "two", shows=MAIN + "name"),
    "notification_email": V("{ one@example.org }", "{ two@example.org }", **MAILING, shows="^mail "),
    "smtp_alert": V(also=MAIL, stimulus=HIGHER),
    "v3_checksum_as_v2": V(),
    "enable_snmp_rfc": V(**SNMP),
    "checker_log_all_failures": V(context=FAILING, stimulus=FAIL),
    "dbus_no_interface_name": V(
        "one", "two", **BUS, context=instance(f"unicast_src_ip 172.16.0.1; {PEER}", "10.3.0.# dev eth0",
            "interface")
    ),
    "min_auto_priority_delay": V(2_000_000, 3_000_000, unseen=LATE),
    "vrrp_startup_delay": V(0.5, 1, unseen=AT_START),
    "vrrp_delay_after_boot": V(1, 2, unseen=AT_START),
    "smtp_connect_timeout": V(5, 6, unseen="the mail server here answers at once"),
    "fifo_write_vrrp_states_on_reload": V(unseen="no fresh start is a reload"),
    "check_via_service": V(context=FULLNAT),
    "observe_clients": V(context=TWO, shows="keepalive_py_clients"),
    "redispatch": V(context=TWO, shows="keepalive_py_clients"),
    "lvs_move_flows": V(context=service(), unseen="it acts on UDP flows, which no client here has"),
})  # fmt: skip
shared(6, {
    "smtp_alert_checker": V("false", "true", **MAILING),
    "vrrp_strict": V(),
    "snmp_socket": V(
        *(f"unix:{path}" for path in servers.AGENTX_SOCKETS[1:]), inner="enable_snmp_vrrp",
        shows="^snmp socket",
    ),
    "enable_traps": V(inner="enable_snmp_vrrp", stimulus=HIGHER, shows="^trap"),
    "snmp_vs_stats_update_interval": V(1, 2, unseen=VALUES),
    "snmp_rs_stats_update_interval": V(1, 2, unseen=VALUES),
    "no_email_faults": V(context=ON_LINK + instance("smtp_alert"), also=MAIL, stimulus=UNPLUG),
})  # fmt: skip
shared(7, {
    "vrrp_garp_interval": V(0.3, 0.01, stimulus=HIGHER, shows=r"spacing 10\.3\.0\.#$"),
    "no_checker_emails": V(
        context=service(checked(pace=QUICK, inner="PING_CHECK { connect_ip 10.2.2.# }")), also=MAIL,
        stimulus=FAIL,
    ),
    "enable_snmp_keepalived": V(shows="^snmp subtrees", context=service()),
    "data_use_instance": V(context=service() + "instance one", **DUMP),
}, context=PLAIN)  # fmt: skip
shared(8, {
    "vrrp_gna_interval": V(
        0.3, 0.01, **paced("eth0", "", "fd03::#"), stimulus=HIGHER, shows="spacing fd03::#$"
    ),
    "reload_time_file": V(
        "/run/lab/time1", "/run/lab/time2", context=service(), stimulus="schedule", shows="^reloads by"
    ),
    "reload_repeat": V(context=service(), unseen="it acts a day later"),
    "enable_script_security": V(
        context=service(), unseen="without it a script is an error, which a reload refuses"
    ),
})  # fmt: skip
add(
    "", "shared 8", "", "", {"global_defs": whole(defs("umask 022"), defs("umask 027"), shows=MAIN + "umask")}
)

# ------------------------------------------------------------ the other blocks

SECURE = service(f"{PACE}; real_server 10.2.0.# 443 {{ SSL_GET {{ url {{ path / }} }} }}")
CLIENT = "certificate /run/lab/tls/1.pem; key /run/lab/tls/1.key"
shared(1, {
    "certificate": V(texts=("", CLIENT, CLIENT.replace("/1.", "/2."))),
}, "SSL", SECURE)  # fmt: skip
shared(2, {
    "key": V(texts=("", CLIENT, CLIENT.replace("/1.", "/2."))),
}, "SSL", SECURE)  # fmt: skip
shared(3, {
    "ca": V("/run/lab/tls/1.pem", "/run/lab/tls/2.pem"),
}, "SSL", SECURE.replace("url {", f"{TRUSTING}; url {{"))  # fmt: skip
shared(4, {
    "password": V(texts=("", *[CLIENT.replace(".key", ".locked") + "; password first"] * 2)),
}, "SSL", SECURE)  # fmt: skip

ANNOUNCER = (
    "bgp_announcer { prefix 10.4.0.0/24; announce_after 0; hold_down 0; damping_half_life 0; drain_time 0.5 }"
)
VIP = "virtual_server 10.4.0.# 80"
ANNOUNCED = ANNOUNCER + service(head=VIP)
FLAPPING = {"context": ANNOUNCER + service(checked(pace=QUICK.replace("0.25", "0.3")), VIP), "stimulus": FAIL}
SLOWLY = QUICK.replace("0.25", "0.75")
HALF = ANNOUNCED + service(checked(DEAD), "virtual_server 10.4.0.# 81")
UNFIT = ANNOUNCER + service(checked(DEAD), VIP)
ATTRIBUTES = {
    "community": V("65000:1", "65000:2", unseen=RENDERED),
    "large_community": V("1:2:3", "1:2:4", unseen=RENDERED),
    "local_preference": V(10, 20, unseen=RENDERED),
    "med": V(10, 20, unseen=RENDERED),
}
REPORTED = "it only changes what `status` reports"
DRAIN = "it acts while an address drains, which has ended on a settled host"
BGP = {"block": "bgp_announcer", "context": ANNOUNCED, "programs": ("bird",)}
shared(1, {
    "announce_after": V(0, 2.5, 0, context=ANNOUNCER + service(checked(pace=SLOWLY), VIP), stimulus=FAIL),
    "rule": V("any", "at_least 2", context=HALF),
    "drain_interface": V("hold2", "hold3", unseen=DRAIN),
    "vip": whole("vip 10.4.1.# { }", also=service(head="virtual_server 10.4.1.# 80")),
    **ATTRIBUTES,
}, **BGP)  # fmt: skip
shared(2, {
    "withdraw_after": V(9, 0, context=ANNOUNCER + service(checked(pace=SLOWLY), VIP), stimulus=FAIL),
    "not_announced_interface": V("hold3", "none", context=UNFIT),
    "sorry_server_counts": V(context=UNFIT + f"{VIP} {{ sorry_server 10.2.1.# 80 }}"),
    "on_stop": V("keep", "withdraw", shows=AT_STOP + "address 10.4"),
    "local_as": V(65001, 65003, unseen=RENDERED),
    "router_id": V("1.1.1.1", "1.1.1.2", unseen=RENDERED),
    "hold_time": V(12, 15, unseen=RENDERED),
    "drain_prepend": V(1, 3, unseen=RENDERED),
    "learn_default_route": V(unseen=RENDERED),
    "announce_without_default_route": V(unseen="it only acts when the route is lost"),
    "bfd_interval": V(100, 200, unseen=RENDERED),
    "bfd_multiplier": V(4, 5, unseen=RENDERED),
    "origin": V("igp", "incomplete", unseen=RENDERED),
}, **BGP)  # fmt: skip
shared(3, {
    "hold_down": V(0, 2, **FLAPPING, patience=5.5),
    "interface": V("hold1", "hold2"),
    "drain_time": V(0.5, 0.6, unseen=DRAIN),
    "drain_quiet": V(0.2, 0.3, unseen=DRAIN),
    "initial_check_timeout": V(5, 6, unseen=FIRST_RESULT),
}, **BGP)  # fmt: skip
shared(4, {
    "prefix": V(
        texts=tuple(f"prefix 10.4.0.0/24; {more}" for more in ("", "prefix 10.4.1.#/32", "prefix 10.4.2.#/32")
    ),
                also=service(head="virtual_server 10.4.1.# 80")),
    "state_directory": V("/run/bgp1", "/run/bgp2", shows="^file /run/bgp"),
    "routing_daemon": V("bird /run/lab/node.ctl", "bird /run/lab/../lab/node.ctl", unseen=REPORTED),
    "confirm_time": V(1, 2, unseen=REPORTED),
    "poll": V(1, 2, unseen=REPORTED),
    "damping_half_life": V(1, 2, unseen="it counts withdrawals, which are live state"),
    "peer": whole("peer a { address 172.16.2.2; remote_as 65002 }", unseen=RENDERED),
}, **BGP)  # fmt: skip
shared(
    5,
    {"require_module": V("printk", "tcp_cubic", unseen="not each host can tell that a module is absent")},
    **BGP,
)
PORTS = [service(head=f"virtual_server 10.4.0.# {port}") for port in (81, 82)]
add("", "shared 2", ANNOUNCED, "", {"virtual_server": whole(*PORTS)}, programs=("bird",))
shared(6, {"uplink": V("a { interface eth3 }", "a { interface eth2 }")}, **BGP)
add("bgp_announcer/uplink", "shared 7", ANNOUNCED, "bgp_announcer|uplink a", {
    "interface": V("eth2", "eth3", "eth0"),
}, programs=("bird",))  # fmt: skip
add("bgp_announcer/uplink", "shared 9", ANNOUNCED, "bgp_announcer|uplink a", {
    "neighbour": V("172.16.2.99", "172.16.2.2", inner="interface eth2", patience=5, also=service(
        # A check, so that the kernel asks for the neighbour.
        f"{PACE}; {RS} {{ TCP_CHECK {{ connect_ip 172.16.2.99; connect_timeout 0.3 }} }}"
    )),
}, programs=("bird",))  # fmt: skip
add("bgp_announcer/peer", "shared 7", ANNOUNCED, "bgp_announcer|peer N#", {
    "address": V("172.16.2.#", "172.16.4.#", "172.16.2.#", inner="remote_as 1"),
    "remote_as": V(1, 2, 3, inner="address 172.16.2.#"),
    **{
        name: V(*values, inner="address 172.16.2.#; remote_as 1")
        for name, values in {"local": ("172.16.2.1", "172.16.0.1"), "uplink": ("a", "a"), "bfd": ()}.items()
    },
}, also="bgp_announcer { uplink a { interface eth2 } }", unseen=RENDERED, programs=("bird",))  # fmt: skip
add("bgp_announcer/vip", "shared 4", HALF, "bgp_announcer|vip 10.4.0.#", {
    "rule": V("any", "at_least 2"), "service": V("tcp 80", "tcp 81"), **ATTRIBUTES,
}, programs=("bird",))  # fmt: skip

TLS = [f"certificate /run/lab/tls/{name}.both" for name in "012"]
API = "control { listen 127.0.0.1:8001; certificate /run/lab/tls/0.both; tokens /run/lab/secret/tokens1 }"
CONTROL = {"block": "control", "context": API, "stimulus": "api", "shows": "^api "}
shared(
    1,
    {"listen": V(*(f"127.0.0.1:{port}" for port in (8001, 8002, 8003)), shows="^socket tcp .*:800")},
    **CONTROL,
)
shared(2, {"certificate": V(texts=tuple(TLS))}, **CONTROL)
shared(3, {"tokens": V(*(f"/run/lab/secret/tokens{number}" for number in "121"))}, **CONTROL)
shared(4, {
    "key": V(*["/run/lab/tls/0.key"] * 2, unseen="a certificate has only one key"),
    "connections": V(5, 6, unseen="the client here has one connection"),
}, **CONTROL)  # fmt: skip
HOOK = "webhook N# { url http://10.2.9.#/hook }"
ANSWERS = "the receiver here answers at once"
add("webhook", "shared 9", HOOK + FAILING, "webhook N#", {
    "url": V(*(f"http://10.2.9.#/hook{number}" for number in (0, 1, 2))),
    "event": V("server_up", "server_down"),
    "header": V('"X-Lab: one"', '"X-Lab: two"'),
    "timeout": V(6, 7, unseen=ANSWERS),
    "retry": V(6, 7, unseen=ANSWERS),
    "queue": V(600, 700, unseen=ANSWERS),
}, stimulus=FAIL)  # fmt: skip

INSERTING = {"context": FULLNAT + "toa { insert { } }"}
OPTIONS = "^options of clients"
FLOWTABLE = "not each kernel has flowtables"
MODULES = "it acts on modules"
shared(1, {"option_kind": V(200, 201, shows=OPTIONS),
    "mtu": V(1300, 1400, unseen="no client sends large packets")},
       "toa/insert", **INSERTING)  # fmt: skip
shared(2, {"interface": V("eth2", "eth0", shows="^filter ")}, "toa/insert", **INSERTING)
shared(3, {"option_kind_ipv6": V(200, 201, shows=OPTIONS)}, "toa/insert", context=(
    "toa { insert { } } local_address_group N# { fd00:1::# eth1 }"
    + service("real_server fd02::# 80 { }", "virtual_server fd01::# 80", "lb_kind FNAT; laddr_group_name N#")
))  # fmt: skip
shared(4, {
    "insert": whole("insert { }", shows="^filter "),
    "watch_only": V(unseen=MODULES),
    "check_interval": V(5, 6, unseen=MODULES),
    "verify_interval": V(5, 6, unseen=MODULES),
    "listen": V("127.0.0.1 8005", "127.0.0.1 8006", unseen="only `--role realserver` uses it"),
}, "toa", FULLNAT)  # fmt: skip
shared(5, {"interface": V("eth0", "eth1", unseen=FLOWTABLE)}, "flowtable", service())

shared(10, {
    "drift": V("report", "repair", inner="interval 0.5", moves="^answer "),  # the stimulus leaves no table
}, "reconcile", service(), stimulus="tamper", shows="^repairs")  # fmt: skip

REPLICATION = "session_replication { member 172.16.1.1; member 10.2.3.9; start_timeout 0.1; " + CLIENT + " }"
COPIES = "it acts between two nodes"
REPLICATING = {"block": "session_replication", "context": FULLNAT + REPLICATION}
shared(7, {
    "port": V(4785, 4786, shows="^socket tcp .*:478"),
    "local_range": V("10.200.0.0/16", "10.200.0.0/20", shows="^nft .*replication"),
    "ca": V("/run/lab/tls/1.pem", "/run/lab/tls/2.pem", unseen=COPIES),
    "copy_after": V(0.5, 1, unseen=COPIES),
    "start_timeout": V(0.1, 0.2, 0.3, unseen=AT_START),
}, **REPLICATING)  # fmt: skip
shared(9, {
    "member": V(
        texts=tuple(f"member 172.16.1.{last}; member 10.2.3.9" for last in (1, 11, 12)),
        shows="^socket tcp .*:478",
    ),
    "certificate": V(*(f"/run/lab/tls/1.{kind}" for kind in ("pem", "both", "pem")), unseen=COPIES),
    "key": V(*(f"/run/lab/tls/1.{kind}" for kind in ("key", "both", "key")), unseen=COPIES),
}, **REPLICATING)  # fmt: skip

CLUSTER = "cluster { endpoint http://127.0.0.1:2379 }"
ETCD = {
    "block": "cluster",
    "context": CLUSTER + service(),
    "programs": ("etcd",),
    "stimulus": "keys",
    "shows": "^etcd ",
}
NODES = "it acts between several nodes"
ACCESS = "the etcd here asks for neither a certificate nor a password"
shared(12, {
    "name": V("one", "two"),
    "min_announcing_nodes": V(2, 3, unseen=NODES),
    "config_file": V(*["/run/lab/keepalived.conf"] * 2, unseen="the rollouts of the random pairs use it"),
    "settle_time": V(1, 2, unseen=NODES),
    "max_lease_removals": V(30, 40, unseen="no server registers here"),
    "lease_removal_window": V(30, 40, unseen="no server registers here"),
    "start_timeout": V(3, 4, unseen=AT_START),
}, **ETCD)  # fmt: skip
shared(13, {
    "node": V("one", "two"),
    "ca": V("/run/lab/tls/1.pem", "/run/lab/tls/2.pem", unseen=ACCESS),
    "certificate": V(texts=("", CLIENT, CLIENT.replace("/1.", "/2.")), unseen=ACCESS),
    "key": V(texts=("", CLIENT, CLIENT.replace("/1.", "/2.")), unseen=ACCESS),
}, **ETCD)  # fmt: skip
SECURE_ETCD = "cluster { start_timeout 0.1; endpoint https://10.2.9.1:443; ca /run/lab/tls/1.pem }"
LOGIN = [f"user {name}; password_file /run/lab/secret/{number}" for name, number in (("one", 1), ("two", 2))]
shared(10, {
    "endpoint": V(*(f"http://10.2.9.#:{port}" for port in (80, 81, 82)), stimulus="etcd 10.2.9.#"),
}, "cluster", service() + "cluster { start_timeout 0.1 }")  # fmt: skip
shared(11, {
    "user": V(texts=("", *LOGIN)), "password_file": V(texts=("", *LOGIN)),
}, "cluster", service() + SECURE_ETCD, stimulus="etcd 10.2.9.1", shows="^asks etcd")  # fmt: skip
WITHOUT_MEMBERS = FULLNAT + CLUSTER + f"session_replication {{ start_timeout 0.1; {CLIENT} }}"
shared(12, {
    "member_network": V(*(f"172.16.{net}.0/24" for net in (2, 4, 5)), shows="^socket tcp .*:478"),
}, "session_replication", WITHOUT_MEMBERS, programs=("etcd",))  # fmt: skip

# Whole blocks come to a node that has only VRRP, and to one that has nothing else.
for each_scene, each_context in (("blocks", PLAIN), ("blocks alone", BASE)):
    add("", each_scene, each_context, "", {
        "SSL": whole(f"SSL {{ {CLIENT} }}" + SECURE),
        "bgp_announcer": whole(ANNOUNCED, programs=("bird",)),
        "control": whole(API, shows="^socket tcp .*:8001"),
        "webhook": whole(HOOK + FAILING, stimulus=FAIL),
        "toa": whole(INSERTING["context"], shows="^filter "),
        "flowtable": whole("flowtable { }" + service(), unseen=FLOWTABLE),
        "reconcile": whole("reconcile { }", unseen="it has its defaults"),
        "session_replication": whole(REPLICATING["context"], shows="^socket tcp .*:478"),
        "cluster": whole(CLUSTER, programs=("etcd",), stimulus="keys", shows="^etcd "),
        "vrrp_instance": whole(instance("use_vmac; no_accept") + defs(f"checker_cpu_affinity {CPUS[0]}")),
    })  # fmt: skip

# ------------------------------------------------------------ what needs the test kernel

add("virtual_server", "ipvs", service(), VS, {
    "sorry_server_lvs_method": V("DR", "TUN", context=ONLY_DEAD, inner="sorry_server 10.2.1.# 80"),
    "lb_kind": V("NAT", "DR", "TUN type gue port 6080"),
    "lb_algo": V("lc", "sh", "wlc", context=TWO),
})  # fmt: skip
add("virtual_server/real_server", "ipvs", service(), f"{VS}|{RS}", {
    "uthreshold": V(100, 200), "lthreshold": V(10, 20, inner="uthreshold 100"),
})  # fmt: skip
add("global_defs", "ipvs", service(), "global_defs", {
    "nftables_ipvs_start_fwmark": V(
        2000, 3000, context="virtual_server_group N# { 10.1.0.# 80 }" + GROUPED, inner="nftables_ipvs",
        unseen="a group keeps its mark, which its connections have", stays=r"mark|-f \d+|^nft ",
    ),
    "lvs_flush": V(unseen=AT_START),
    "lvs_flush_on_stop": V("", "VS", unseen="the table has only our services, which leave anyway"),
    "lvs_sync_daemon": V("eth2 id 1", "eth2 id 2 port 8849", shows="^ipvs daemons"),
    "lvs_timeouts": V("tcp 100 udp 50", "tcp 200", shows="^ipvs timeouts"),
    "lvs_move_flows": V(shows="^sysctl ipv4/vs/"),
})  # fmt: skip
add("reconcile", "ipvs", service(), "reconcile", {
    "foreign_services": V(
        "remove", "leave", inner="interval 0.5", stimulus="intrude", shows="^leaves a foreign"
    ),
})  # fmt: skip
add("reconcile", "ipvs vrrp", service(), "reconcile", {
    "interval": V(0.5, 0, inner="foreign_services remove", stimulus="intrude", shows="^leaves a foreign"),
})  # fmt: skip
SLOW = instance("advert_int 0.5", without="advert_int")
add("vrrp_instance", "ipvs vrrp", SLOW, VI, {
    "use_ipvlan": V("172.16.4.#", "N#v 172.16.4.#", context=SLOW.replace("eth0", "eth4")),
    "vrf": V("red", "red", context=instance(
        "advert_int 0.5; unicast_src_ip 172.16.6.1; unicast_peer { 172.16.6.2 }", "10.3.0.# dev eth0",
        "advert_int interface"
    ), programs=("vrf",)),
    "lvs_sync_daemon_interface": V("eth2", "eth0", "eth2", shows="^ipvs daemons"),
})  # fmt: skip

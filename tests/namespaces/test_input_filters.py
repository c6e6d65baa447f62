"""A service of the nftables dataplane is reported exactly if `input` denies a client that its lists admit.
The oracle is a socket of the node, whose packets do pass `input`."""

import contextlib
import random
import socket

import pytest
from lab.chain import both
from strategies import loaded

from keepalive_py.dataplane.access.policy import Policies
from keepalive_py.diagnosis.input_filters import InputFilters
from keepalive_py.diagnosis.node_checks import NodeChecks
from keepalive_py.diagnosis.services import services_of
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.lab.waiting import equal

NODE, NUMBERS = both("10.0.0.1"), range(16, 32)
REFUSE = "meta l4proto tcp reject with tcp reset"
FIREWALLD = (
    'ct state established,related accept; ct status dnat accept; iifname "lo" accept; ct state invalid drop'
)
UFW = """*filter
:INPUT DROP
:not-local -
-A INPUT -i lo -j ACCEPT
-A INPUT -m conntrack --ctstate INVALID -j DROP
-A INPUT -j not-local
-A not-local -m addrtype --dst-type LOCAL -j RETURN
-A not-local -j DROP
-A INPUT %s -p tcp --dport 80 -j ACCEPT
COMMIT
"""


def client(number, version):
    return both(f"10.0.0.{number}")[version]


@pytest.fixture
def hosts():
    with contextlib.closing(Namespace("node")) as node, contextlib.closing(Namespace("clients")) as clients:
        link(node, "eth0", clients, "eth0")
        for host, numbers in ((node, [1]), (clients, NUMBERS)):
            host.ip(*(f"address add {client(each, 4)}/24 dev eth0" for each in numbers))
            host.ip(*(f"address add {client(each, 6)}/120 dev eth0 nodad" for each in numbers))
        yield node, clients


def set_filter(node, rules, more=""):
    chain = f"chain c {{ type filter hook input priority 0\nmeta l4proto != tcp accept\n{rules}\n}}"
    node.output(["nft", "-f", "-"], stdin=f"flush ruleset\ntable inet f {{\n{more}\n{chain}\n}}\n")


def severities(node, lines="", before="", version=4):
    server = f"real_server {client(99, version)} 80 {{\n}}"
    body = f"lb_algo rr\nlb_kind NAT\nprotocol TCP\n{lines}\n{server}"
    config = loaded(f"{before}virtual_server {NODE[version]} 80 {{\n{body}\n}}\n").config

    def read():
        with contextlib.closing(NodeChecks(config, "nftables")) as checks:
            (service,) = services_of(config, config.virtual_servers)
            return [each.severity.value for each in InputFilters(checks, Policies(config)).bypassed(service)]

    return node.call(read)


def draw_match(generator, version):
    ip, bits = ("ip", 32) if version == 4 else ("ip6", 128)
    low, middle, high = (client(each, version) for each in sorted(generator.sample(NUMBERS, 3)))
    prefix, negation = (
        f"{client(generator.choice(NUMBERS[::4]), version)}/{bits - 2}",
        generator.choice(("", "!=")),
    )
    source = f"{ip} saddr {negation}"
    return generator.choice((
        f"{source} {low}", f"{source} {prefix}", f"{source} {low}-{high}", f"{source} {{ {low}, {high} }}",
        f"{source} {{ {low}-{middle}, {high} }}", f"{ip} saddr > {high}", f"{ip} saddr <= {low}",
        f"{source} {client(0, version)}/{bits - 8}",
        f"{ip} saddr & {'0.0.0.5 == 0.0.0.4' if version == 4 else '::5 == ::4'}",
        f"{ip} saddr . tcp dport {negation} {{ {low} . 81, {middle} . 80, {high} . 80 }}",
        f"tcp dport . {source} {{ 79 . {low}, 80 . {high}, 81 . {middle} }}",
        f'iifname {negation} "eth0" {source} {prefix}', "ct status dnat", "tcp dport 22",
        f"fib daddr type {negation} local {ip} saddr {middle}",
    ))  # fmt: skip


def is_refused(source, listener):
    with socket.socket(listener.family) as connection:
        connection.bind((source, 0))
        if connection.connect_ex(listener.getsockname()):
            return True
        listener.accept()[0].close()
        return False


@pytest.mark.parametrize("version", [4, 6])
def test_generated_filters(hosts, version):
    (node, clients), outcomes = hosts, []
    family = socket.AF_INET if version == 4 else socket.AF_INET6
    with node.call(socket.create_server, (NODE[version], 80), family=family) as listener:
        for seed in range(60):
            generator = random.Random(seed)
            inner, rules = (
                "\n".join(f"{draw_match(generator, version)} {generator.choice(verdicts)}" for _ in range(3))
                for verdicts in (("accept", "return", REFUSE), ("accept", "jump i", "goto i", REFUSE))
            )
            set_filter(node, rules, f"chain i {{\n{inner}\n}}")
            first, last = sorted(generator.sample(NUMBERS, 2))
            refused = [
                n for n in range(first, last + 1) if clients.call(is_refused, client(n, version), listener)
            ]
            missed = generator.sample(refused, min(len(refused), seed % 2))
            denied = "\n".join(client(each, version) for each in refused if each not in missed)
            lists = f"allow_address_group a {{\n{client(first, version)}-{client(last, version)}\n}}\n"
            lists += f"deny_address_group d {{\n{denied}\n}}\n"
            found = severities(node, "waddr_group_name a\ndaddr_group_name d", lists, version)
            assert bool(found) == bool(missed), (seed, rules, inner, lists)
            outcomes.append(bool(found))
    assert 10 < sum(outcomes) < 50


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        (f"{FIREWALLD}; tcp dport 80 accept; drop", []),
        (f"{FIREWALLD}; ip saddr 10.0.0.16 tcp dport 80 accept; drop", ["critical"]),
        (f"{FIREWALLD}; drop", ["warning"]),
        ("ip saddr 127.0.0.0/8 drop", []),
        ("ip saddr 198.51.100.7 drop", ["critical"]),
        ("ip saddr . tcp dport { 10.0.0.0/24 . 80-90 } drop", ["warning"]),
        ("tcp dport 80 limit rate over 10/second drop", ["warning"]),
        ("tcp dport 22 limit rate over 10/second drop", []),
        ("meta mark vmap { 1 : drop }", ["warning"]),
    ],
)
def test_what_is_not_certainly_admitted_is_reported_until_it_is_acknowledged(hosts, rules, expected):
    node = hosts[0]
    set_filter(node, rules)
    assert severities(node) == expected
    assert severities(node, "bypass_input_filter") == []
    assert severities(node, before="global_defs {\nbypass_input_filter\n}\n") == []


def test_each_interface_counts_unless_its_clients_are_dropped_elsewhere(hosts):
    node, clients = hosts
    link(node, "wan", clients, "wan")
    set_filter(node, 'iifname "wan" drop')
    equal(lambda: severities(node), ["critical"], within=20, what="the problem")
    for hook in ("prerouting", "forward"):
        set_filter(
            node,
            'iifname "wan" drop',
            f'chain o {{ type filter hook {hook} priority -150; iifname "wan" drop; }}',
        )
        assert severities(node) == []


@pytest.mark.parametrize(("source", "expected"), [("", []), ("-s 10.0.0.0/24", ["critical"])])
def test_the_rules_of_ufw(hosts, source, expected):
    hosts[0].output(["iptables-nft-restore"], stdin=UFW % source)
    assert severities(hosts[0]) == expected


@pytest.mark.parametrize(("program", "version"), [("iptables-legacy", 4), ("ip6tables-legacy", 6)])
def test_iptables_legacy_is_reported_unless_its_input_is_empty(hosts, program, version):
    node = hosts[0]
    for command, expected in (
        ("-A OUTPUT -j DROP", []), ("-A INPUT -j DROP", ["warning"]), ("-F", []),
        ("-P INPUT DROP", ["warning"]),
    ):  # fmt: skip
        node.output([program, "-w", *command.split()])
        assert severities(node, version=version) == expected, command


BANNED = "set banned { type ipv4_addr; flags interval; elements = { 9.9.9.9, 62.0.0.0/8, 203.0.113.0/24 }; }"


@pytest.mark.parametrize(
    ("rules", "more", "expected"),
    [
        ("ip saddr 203.0.113.9 drop", "", ["critical"]),
        ("ip saddr 172.16.0.0/12 counter reject", "", ["critical"]),
        ("ip saddr @banned drop", BANNED, ["critical"]),
        ("ip saddr 9.9.9.9 jump logged", "chain logged { counter; drop; }", ["critical"]),
        ("ip saddr 9.9.9.9 drop\ntcp dport { 22, 80 } accept\ndrop", "", ["critical"]),
        ("tcp dport { 80, 443 } jump web", "chain web { ip saddr 9.9.9.9 drop; }", ["critical"]),
        ("ip saddr != @banned drop", BANNED, ["critical"]),
        ("ip6 saddr 2001:db8::9 drop", "", ["critical"]),
        ("tcp dport 22 ip saddr @banned reject", BANNED, []),
        ("ip saddr 9.9.9.9 jump ssh", "chain ssh { tcp dport 22 drop; }", []),
    ],
)
def test_a_ban_is_critical_unless_it_is_for_another_port(hosts, rules, more, expected):
    node, _ = hosts
    set_filter(node, rules, more)
    assert severities(node, version=6 if "ip6" in rules else 4) == expected

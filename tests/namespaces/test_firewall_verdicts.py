"""What the diagnosis reads from the rules of nf_tables, against what the kernel does with a connection."""

import contextlib
import socket
from ipaddress import ip_address

import pytest

from keepalive_py.diagnosis.firewall import NEW, Hook, Packet
from keepalive_py.diagnosis.node_checks import SYN, dropped_from_outside
from keepalive_py.kernel.host_network import Host
from keepalive_py.kernel.nft_ruleset import KernelRuleset
from keepalive_py.lab.namespace import Namespace, link
from keepalive_py.net import Family, Protocol

# Every chain ends with a reset, so that no case waits for a timeout. None: it depends on the client.
REFUSE = "tcp flags == syn reject with tcp reset"
RULES = {
    "": True,
    "accept": False,
    "tcp dport 80 accept": False,
    "tcp dport 22 accept; udp dport 80 accept": True,
    "tcp dport != 80 accept": True,
    "tcp dport { 22, 80 } counter accept": False,
    "tcp dport { 22, 443 } accept": True,
    "tcp dport != { 22, 443 } accept": False,
    "tcp dport { 22, 70-80 } accept": False,
    "tcp dport { 22-79, 81-90 } accept": True,
    "tcp dport 80-90 accept": False,
    "tcp dport < 80 accept": True,
    "ip daddr 10.0.0.0/29 accept": False,
    "ip daddr 10.0.0.8/29 accept; ip6 daddr ::/1 accept": True,
    "ip daddr . tcp dport { 10.0.0.1 . 80 } accept": False,
    "ip daddr . tcp dport { 10.0.0.1 . 81 } accept": True,
    "ct state established,related accept; iif lo accept; ip protocol icmp accept": True,
    "ct state new accept": False,
    "ct state vmap { established : accept, invalid : drop }": True,
    "ct state vmap { new : jump allow }": False,
    "tcp dport vmap { 1-100 : goto allow }": False,
    'iifname "eth*" accept': False,
    'iifname { "wan0", "wan1" } accept': True,
    "tcp flags & (syn|ack) == syn accept": False,
    "tcp flags ack accept": True,
    "jump other": True,
    "goto other": False,
    "jump refuse; accept": True,
    "return": False,
    "ip saddr 10.9.9.9 drop; accept": False,
    "ip saddr 10.9.9.9 accept": None,
    "tcp sport 1 jump allow": None,
    "meta mark 7 accept": None,
    "fib saddr type local accept": None,
}


@pytest.fixture(scope="module")
def hosts():
    node, client = Namespace("node"), Namespace("client")
    link(node, "eth0", client, "eth0")
    node.ip("address add 10.0.0.1/24 dev eth0")
    client.ip("address add 10.0.0.2/24 dev eth0")
    with node.call(socket.create_server, ("10.0.0.1", 80), backlog=len(RULES)):
        yield node, client
    node.close()
    client.close()


def read_drop():
    packet = Packet(
        family=Family.INET, protocol=Protocol.TCP, target=ip_address("10.0.0.1"), target_port=80,
        tcp_flags=SYN, state=NEW,
    )  # fmt: skip
    with contextlib.closing(KernelRuleset()) as ruleset, contextlib.closing(Host()) as host:
        return dropped_from_outside(ruleset, host, Hook.INPUT, packet)


@pytest.mark.parametrize("rules", RULES)
def test_a_packet_is_called_dropped_only_if_the_kernel_drops_it(hosts, rules):
    node, client = hosts
    text = f"""flush ruleset
    table inet f {{
        chain allow {{ accept; }}
        chain other {{ udp dport 53 accept; }}
        chain refuse {{ {REFUSE}; }}
        chain c {{ type filter hook input priority 0
            {rules}
            {REFUSE}
        }}
    }}
    """
    node.output(["nft", "-f", "-"], stdin=text)
    with client.call(socket.socket) as connection:
        is_refused = connection.connect_ex(("10.0.0.1", 80)) != 0
    assert is_refused == (RULES[rules] is not False)
    assert (node.call(read_drop) is not None) == (RULES[rules] is True)


@pytest.mark.parametrize(("flags", "is_dropped"), [("", True), ("flags dormant;", False)])
def test_the_policy_of_a_table(hosts, flags, is_dropped):
    chain = "chain c { type filter hook input priority 0; policy drop; }"
    hosts[0].output(["nft", f"flush ruleset; table ip f {{ {flags} {chain}; }}"])
    assert (hosts[0].call(read_drop) is not None) == is_dropped

"""An example and a guide for each block of the keyword reference. Pure.

A test loads each example within the blocks that must enclose it, so the examples stay valid.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from keepalive_py.config.blocks.check import CheckConfig


class Example(NamedTuple):
    """A typical use of a block."""

    guide: str  # a Markdown link, relative to docs/
    lines: str  # the block, with `; ` between its lines

    def text(self) -> str:
        """Return the block with one line for each keyword, and indented."""
        indented = []
        depth = 0
        for line in self.lines.split("; "):
            if line == "}":
                depth -= 1
            indented.append("    " * depth + line)
            if line.endswith("{"):
                depth += 1
        return "\n".join(indented)


_CHECKS: Final = CheckConfig.GUIDE
_PAIR: Final = "[A pair of nodes](vrrp.md)"
_TRACKERS: Final = "[Give way when something fails](vrrp.md#give-way-when-something-fails)"
_AUTHENTICATION: Final = "[Authentication](vrrp.md#authentication)"
_BGP: Final = "[Announce virtual addresses by BGP](bgp.md#configure-the-announcer)"
_TOA: Final = "[The client's address](toa.md)"
_CERTIFICATE: Final = "certificate /etc/keepalive_py/node.pem; key /etc/keepalive_py/node.key"

# For the keywords that the kinds of checks share.
EXAMPLE_OF_ANY_CHECK: Final = Example(
    "[How long a failure takes](checks.md#how-long-a-failure-takes)",
    "TCP_CHECK {; delay_loop 5; retry 2; delay_before_retry 1; }",
)
EXAMPLE_OF_NETWORK_CHECK: Final = Example(_CHECKS, "TCP_CHECK {; connect_port 8081; connect_timeout 2; }")

# By the name of the block. A kind of check has its example in its class.
EXAMPLES: Final = {
    "global_defs": Example(
        "[Running the daemon](operations.md)", "global_defs {; router_id lb1; enable_script_security; }"
    ),
    "SSL": Example("[TLS](checks.md#tls)", f"SSL {{; {_CERTIFICATE}; }}"),
    "virtual_server": Example(
        "[A first service](first-service.md)",
        "virtual_server 192.0.2.10 80 {; protocol TCP; lvs_sched wrr; lvs_method NAT; delay_loop 5; "
        "real_server 10.0.0.11 80 {; TCP_CHECK {; }; }; }",
    ),
    "real_server": Example("[Pools](pools.md)", "real_server 10.0.0.12 80 {; weight 3; TCP_CHECK {; }; }"),
    "dns_pool": Example(
        "[Servers from DNS](discovery.md)",
        "dns_pool shop.service.consul 8080 {; allowed_network 10.3.0.0/16; TCP_CHECK {; }; }",
    ),
    "url": Example(_CHECKS, "url {; path /health; status_code 200 204; }"),
    "host": Example(_CHECKS, "host {; connect_ip 10.0.0.11; connect_port 587; }"),
    "track_file": Example(_TRACKERS, "track_file maintenance {; file /run/maintenance; init_file 0; }"),
    "bfd_instance": Example(
        "[BFD](bfd.md)", "bfd_instance neighbour {; neighbor_ip 10.0.0.2; min_rx 100; min_tx 100; }"
    ),
    "track_group": Example(_PAIR, "track_group fronts {; group {; web; }; }"),
    "garp_group": Example(_PAIR, "garp_group {; garp_interval 0.1; interface eth0; }"),
    "vrrp_script": Example(
        "[An address that follows an application](applications.md)",
        "vrrp_script proxy {; interval 2; TCP_CHECK {; connect_ip 127.0.0.1; connect_port 80; }; }",
    ),
    "vrrp_track_process": Example(_TRACKERS, "vrrp_track_process haproxy {; process haproxy; }"),
    "vrrp_sync_group": Example(
        "[A pair with NAT](vrrp.md#a-pair-with-nat)", "vrrp_sync_group both {; group {; web; gateway; }; }"
    ),
    "vrrp_instance": Example(
        _PAIR,
        "vrrp_instance web {; interface eth0; virtual_router_id 51; priority 150; "
        "virtual_ipaddress {; 192.0.2.10/24; }; }",
    ),
    "authentication": Example(_AUTHENTICATION, "authentication {; auth_type PASS; auth_pass secret; }"),
    "auth_hmac": Example(
        _AUTHENTICATION, "auth_hmac {; key 1 file:/etc/keepalived/vrrp.key; active_key 1; }"
    ),
    "dpvs": Example("[DPVS](dpvs.md)", "dpvs {; agent http://127.0.0.1:53225; device dpdk0; }"),
    "flowtable": Example(
        "[Without IPVS](fullnat.md#without-ipvs)", "flowtable {; interface eth0; interface eth1; }"
    ),
    "bgp_announcer": Example(
        _BGP, "bgp_announcer {; prefix 192.0.2.0/24; routing_daemon bird; local_as 65101; }"
    ),
    "uplink": Example(_BGP, "uplink up1 {; interface eth1; neighbour 10.1.1.1; }"),
    "peer": Example(_BGP, "peer switch1 {; address 10.1.1.1; local 10.1.1.2; remote_as 65000; }"),
    "vip": Example(
        "[When a VIP is announced](bgp.md#when-a-vip-is-announced)", "vip 192.0.2.10 {; rule any; }"
    ),
    "control": Example(
        "[Allow access over the network](control.md#allow-access-over-the-network)",
        f"control {{; listen 10.0.0.1:9443; {_CERTIFICATE}; tokens /etc/keepalive_py/tokens; }}",
    ),
    "webhook": Example(
        "[Send events to a webhook](control.md#send-events-to-a-webhook)",
        "webhook chat {; url https://chat.example.org/hook; event vrrp_state; }",
    ),
    "toa": Example(_TOA, "toa {; insert {; }; }"),
    "insert": Example(_TOA, "insert {; interface eth3; }"),
    "module": Example(_TOA, "module toa {; source program; trust 10.200.0.0/16; }"),
    "reconcile": Example(
        "[When another program changes the table](operations.md#when-another-program-changes-the-table)",
        "reconcile {; foreign_services remove; }",
    ),
    "session_replication": Example(
        "[Keep connections when a node fails](replication.md)",
        f"session_replication {{; member 10.0.0.1; member 10.0.0.2; {_CERTIFICATE}; }}",
    ),
    "cluster": Example(
        "[Share overrides and maintenance](etcd.md)", "cluster {; name web; endpoint http://10.0.0.1:2379; }"
    ),
}


def example_of(name: str, block: type) -> Example:
    if issubclass(block, CheckConfig):
        return Example(block.GUIDE, f"{block.KIND} {{; {block.EXAMPLE}; }}")
    return EXAMPLES[name]

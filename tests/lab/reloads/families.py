"""Random configurations of a whole node, with VRRP, BGP and FULLNAT.

The members of a family differ from one ancestor in a few traits, so that any two have much in common. A trait
is a case: a part of the node below, or one of the keyword cases that need no stimulus.
"""

from __future__ import annotations

import random
from itertools import pairwise

from lab.reloads import cases
from lab.reloads.cases import ANNOUNCER, BASE, PACE, defs, instance
from lab.reloads.configurations import Case, compose
from lab.reloads.properties import Trial

MEMBERS = 8  # an even number: then as many routes have each ordered pair once
MUTATION = 0.3
KEYWORD_CASES = 4
ROLLOUT = "cluster { endpoint http://127.0.0.1:2379; config_file /run/lab/keepalived.conf; settle_time 0.5 }"
ROLLOUT += defs("expected_problem handshakes_fail")  # the members add dead servers on purpose
OPERATOR = "track_file operator { file /run/lab/tracked/operator; init_file 0 overwrite }"
NOTE = "/run/lab/bin/note"
SCRIPTS = f'startup_script "{NOTE} boundary 1"; shutdown_script "{NOTE} boundary 2"'
NODE = f"""{BASE} {ANNOUNCER} {OPERATOR} {defs(SCRIPTS)}
    bgp_announcer {{ routing_daemon bird /run/lab/node.ctl; hold_down 2 }}
    local_address_group near {{ 10.200.0.1 lo }} local_address_group far {{ 10.200.1.1 lo }}
    {instance(f"nopreempt; notify {NOTE}; track_file {{ operator }}").replace("#", "10")}"""
METHODS = ("lb_kind FNAT; laddr_group_name near", "lb_kind FNAT; laddr_group_name far", "lb_kind NAT")
CHECKS = ("TCP_CHECK { }", "HTTP_GET { url { path / } }", "TCP_CHECK { connect_port 81 }", "")


def trait(*texts: str) -> Case:
    return Case("", "", NODE.replace("hold_down 0;", ""), (), texts, programs=("bird",))


def service_texts(rng: random.Random, address: str, port: int, number: int, *, is_tracked: bool) -> list[str]:
    """Return forms of one service, which have most of their servers in common."""

    def server(net: int) -> str:
        check = rng.choice(CHECKS[:3] if net == 2 else CHECKS)
        weight = rng.choice((1, 1, 2, 5))
        return f"real_server 10.2.{net}.{number} 80 {{ weight {weight}; {check}; notify_up {NOTE} }}"

    def draw() -> dict[str, str]:
        return {
            "method": rng.choice(METHODS),
            "scheduler": f"lb_algo {rng.choice(('wrr', 'rr', 'wlc', 'sh'))}",
            "option": rng.choice(
                ("", "", "persistence_timeout 30", "inhibit_on_failure", "alpha", "syn_proxy")
            ),
            "first": server(0),
            "second": rng.choice(("", server(1))),
            "dead": rng.choice(("", server(2))),
        }

    usual, texts = draw(), []
    for _ in range(4):
        other = draw()
        lines = "; ".join(other[name] if rng.random() < 0.3 else usual[name] for name in usual)
        texts.append(f"virtual_server {address} {port} {{ protocol TCP; {PACE}; quorum_up {NOTE}; {lines} }}")
        if is_tracked and rng.random() < 0.8:
            texts[-1] += f"vrrp_instance N10 {{ track_service {{ {address}:{port} }} }}"
    return ["", "", *texts]


def traits_of(rng: random.Random) -> list[Case]:
    def of_first(*texts: str) -> Case:
        return trait(*(f"vrrp_instance N10 {{ {text} }}" for text in texts))

    second = instance("track_interface { eth4 }", "fd03::11").replace("#", "11")
    peer = "unicast_peer { 172.16.0.2 }"
    found = [
        of_first(
            "", peer, f"{peer}; unicast_src_ip 172.16.0.1", f"{peer}; unicast_ttl 9",
            "mcast_dst_ip 224.0.0.118",
        ),
        of_first("", "", "use_vmac", "use_vmac; vmac_xmit_base"),
        of_first("", "garp_master_refresh 1", "garp_master_refresh 600"),
        *(of_first("", f"virtual_ipaddress_excluded {{ 10.5.0.{last}/24 }}") for last in (1, 2)),
        of_first(
            "", "virtual_routes { 10.6.0.0/24 via 172.16.0.2 }",
            "virtual_rules { from 10.6.0.1 table 7 priority 9 }",
        ),
        trait(
            "", second, second.replace("N11", "N11renamed"),
            second + "vrrp_sync_group g { group { N10; N11 } }",
            *(second + f"vrrp_instance N11 {{ unicast_src_ip fd00::1; unicast_peer {{ fd00::2 }} {ttl} }}"
              for ttl in ("", "unicast_ttl 9")),
        ),
        trait("", "toa { insert { } }", "toa { insert { option_kind 200 } }"),
        trait("", "local_address_group near { 10.200.0.2 lo }"),
        # Under `rule auto` a reload differs from a start on purpose: it does not count a new, dead service.
        trait("bgp_announcer { rule all }", "bgp_announcer { rule any }"),
        trait("", "static_ipaddress { 10.6.1.1 dev eth2 }", "static_routes { 10.6.2.0/24 via 172.16.2.2 }"),
        trait("", defs(f"checker_cpu_affinity {cases.CPUS[0]}"), defs(f"vrrp_cpu_affinity {cases.CPUS[-1]}")),
        trait(
            "", defs("process_names"), defs("umask 022"), defs("lvs_move_flows"),
            defs("rs_init_notifies; lvs_flush"),
        ),
    ]  # fmt: skip
    places = [(address, port) for address in ("10.3.0.10", "10.4.0.1", "10.4.0.2") for port in (80, 443)]
    for number, (address, port) in enumerate(places, 20):
        found.append(trait(*service_texts(rng, address, port, number, is_tracked=address == "10.3.0.10")))
    own = [
        case
        for case in cases.CASES
        if case.scene.startswith(("services", "checks", "vrrp"))
        and not (case.stimulus or case.patience or case.stays or case.moves or "/host" in case.keyword)
        and "SSL_GET" not in case.keyword  # its handshakes cost as much as the rest of the node
    ]
    return found + rng.sample(own, KEYWORD_CASES)


def family(seed: int, way: str = "reload", members: int = MEMBERS) -> Trial:
    rng = random.Random(seed)
    traits = [each for each in traits_of(rng) if way == "reload" or not each.loses]
    traits += [trait(ROLLOUT)] if way == "rollout" else []
    if way == "rollout":
        traits.append(Case("", "", "", (), ("",), programs=("etcd",)))
    ancestor = [rng.randrange(len(each.texts)) for each in traits]
    configurations = []
    while len(configurations) < members:
        levels = [
            rng.randrange(len(each.texts)) if rng.random() < MUTATION else level
            for each, level in zip(traits, ancestor, strict=True)
        ]
        member = compose(zip(traits, range(100, 249), levels, strict=False))
        if member not in configurations and "FNAT" in member.text and "virtual_server 10.4." in member.text:
            configurations.append(member)
    zigzag = [(step + 1) // 2 * (1 if step % 2 else -1) for step in range(members)]
    routes = [tuple((first + each) % members for each in zigzag) for first in range(members)]
    assert len({pair for route in routes for pair in pairwise(route)}) == members * (members - 1)
    if way == "upgrade":  # mostly the files have not changed
        routes = [(route[0], *route) for route in routes]
    return Trial(f"seed {seed}", configurations, [*routes, (routes[0][-1],)], way)

"""Which files mean what a hold keeps. Comments, layout and servers that register themselves do not count."""

import json

import pytest

from keepalive_py.daemon.reload.holds import Holds
from keepalive_py.sources.capture import ConfigSnapshot
from keepalive_py.sources.registered import INCLUDED, TemplateInputs
from keepalive_py.system.state_directory import StateDirectory

STATE = "/state"


def service(lines):
    return f"virtual_server 192.0.2.10 80 {{\nprotocol TCP\n{lines}}}\n".encode()


def servers(hosts, lines=""):
    return "".join(f"real_server 10.0.0.{host} 80 {{\nweight {host}\n{lines}}}\n" for host in hosts)


def written(lines):
    return ConfigSnapshot("/k", texts={"/k": service(lines)}, matches={"/k": ("/k",)})


def included(pool, hosts):
    path = f"{STATE}/{INCLUDED}/{pool}.conf"
    texts = {"/k": service(f"include {path}\n"), path: servers(hosts).encode()}
    return ConfigSnapshot("/k", texts=texts, matches={name: (name,) for name in texts})


def rendered(port, hosts, pool="blue"):
    pools = {"blue": hosts, "green": [host + 100 for host in hosts]}
    text = service(servers(pools[pool], f"TCP_CHECK {{\nconnect_port {port}\n}}\n"))
    registered = {
        name: json.dumps([{"address": f"10.0.0.{host}", "port": 80} for host in members])
        for name, members in pools.items()
        if members
    }
    inputs = TemplateInputs({"/values": f"port: {port}\npool: {pool}"}, registered)
    return ConfigSnapshot("/k", texts={"/k": text}, matches={"/k": ("/k",)}, inputs=inputs)


def is_same(kept, files):
    holds = Holds(StateDirectory(STATE, read_only=True))
    holds.kept = kept
    return holds.is_kept(files)


@pytest.mark.parametrize("hosts", [(1, 2), (3,), ()])
@pytest.mark.parametrize(("files", "good", "bad"), [(included, "web", "wbe"), (rendered, 80, 81)])
def test_registrations_neither_end_a_hold_nor_prolong_it(files, good, bad, hosts):
    assert is_same(files(good, (1,)), files(good, hosts))
    assert not is_same(files(good, (1,)), files(bad, hosts))


def test_a_template_counts_by_the_pool_that_it_uses_and_not_by_its_servers():
    assert is_same(rendered(80, (1,)), rendered("80 # a comment", (2, 3)))
    assert not is_same(rendered(80, (1,)), rendered(80, (2, 3), "green"))


def pages(*codes):
    urls = "".join(f"url {{\npath /{page}\n{code}\n}}\n" for page, code in enumerate(codes))
    return servers((1,), f"HTTP_GET {{\n{urls}}}\n")


@pytest.mark.parametrize(
    ("kept", "other"),
    [
        (servers((1, 2)), servers((2, 1))),
        (servers((1, 2)), servers((1, 2, 3))),
        (pages("status_code 204", "status_code 204"), pages("status_code 204", "")),
        (pages("status_code 204", "status_code 301"), pages("status_code 301", "status_code 204")),
    ],
    ids=["the order", "a further server", "one of two equal lines", "swapped values"],
)
def test_each_line_counts_in_its_place(kept, other):
    assert not is_same(written(kept), written(other))


def test_comments_layout_and_spelling_do_not_count():
    other = "# a comment\n\n  lvs_sched   rr ! another\n" + servers((1,)).replace("weight 1", "weight 01")
    assert is_same(written("lb_algo rr\n" + servers((1,))), written(other))

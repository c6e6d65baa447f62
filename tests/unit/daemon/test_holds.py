"""Which differences a hold records. Servers that register themselves are none."""

import json

import pytest

from keepalive_py.daemon.reload.holds import Holds, State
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


def rendered(port, hosts):
    pool = json.dumps([{"address": f"10.0.0.{host}", "port": 80} for host in hosts])
    text = service(servers(hosts, f"TCP_CHECK {{\nconnect_port {port}\n}}\n"))
    inputs = TemplateInputs({"/values": f"port: {port}"}, {"web": pool})
    return ConfigSnapshot("/k", texts={"/k": text}, matches={"/k": ("/k",)}, inputs=inputs)


def holding(undone, instead):
    holds = Holds(StateDirectory(STATE, read_only=True))
    holds.all = [holds.create(State.ROLLED_BACK, undone, instead, "a test")]
    return holds


@pytest.mark.parametrize("hosts", [(1, 2), (3,), ()])
@pytest.mark.parametrize(("files", "good", "bad"), [(included, "web", "wbe"), (rendered, 80, 81)])
def test_registrations_neither_end_a_hold_nor_prolong_it(files, good, bad, hosts):
    holds = holding(files(bad, (1, 2)), files(good, (1,)))

    assert [hold.is_corrected for hold in holds.on(files(bad, hosts))] == [False]
    assert holds.on(files(good, hosts)) == []


def test_an_edit_that_only_reorders_servers_is_held():
    holds = holding(written(servers((2, 1))), written(servers((1, 2))))

    assert holds.on(written("# a comment\n" + servers((2, 1))))
    assert not holds.on(written(servers((1, 2))))


def pages(*codes):
    urls = "".join(f"url {{\npath /{page}\n{code}\n}}\n" for page, code in enumerate(codes))
    return servers((1,), f"HTTP_GET {{\n{urls}}}\n")


@pytest.mark.parametrize(
    ("good", "bad"),
    [
        (servers((1, 2)), servers((2, 1))),
        (pages("status_code 204", "status_code 204"), pages("status_code 204", "")),
        (pages("status_code 204", "status_code 301"), pages("status_code 301", "status_code 204")),
    ],
    ids=["the order", "one of two equal lines", "swapped values"],
)
def test_an_edit_that_keeps_the_set_of_lines_is_held_beside_other_edits(good, bad):
    holds = holding(written(bad), written(good))
    other_service = "}\nvirtual_server 192.0.2.11 80 {\n"

    assert holds.on(written(bad + other_service))
    assert holds.on(written(bad.replace("weight 1", "weight 7")))
    assert not holds.on(written(good + other_service))


def test_a_removed_server_stays_held_while_others_come():
    holds = holding(written(servers((1,))), written(servers((1, 2))))

    (hold,) = holds.on(written(servers((1, 3))))
    assert hold.reason.text.endswith("- virtual_server 192.0.2.10 80 TCP: real_server 10.0.0.2 80")
    assert not holds.on(written(servers((1, 2, 3))))

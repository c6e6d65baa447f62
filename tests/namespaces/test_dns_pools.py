"""Pools from DNS with the nftables dataplane, and the examples of docs/discovery.md against dnsmasq."""

import contextlib
import re
from pathlib import Path

import pytest
from lab.daemons import QuickKeepalivePy
from lab.dns_cases import *  # noqa: F403
from lab.dns_cases import check_failures_of_dns, start
from lab.dns_farm import OLD, DnsFarm, service
from lab.name_servers import DNS_PORT, Dnsmasq

from keepalive_py.cli.ctl import main
from keepalive_py.lab.waiting import equal

GUIDE = Path(__file__).parents[2] / "docs/discovery.md"


@pytest.fixture
def farm(tmp_path):
    with contextlib.closing(DnsFarm(tmp_path, "nftables", QuickKeepalivePy)) as built:
        yield built


def test_bad_dns_costs_no_connection(farm):
    check_failures_of_dns(farm, restarts=2)


@pytest.mark.release  # CI restarts for two of the failures
def test_a_restart_during_each_failure_of_dns_costs_no_connection(farm):
    check_failures_of_dns(farm)


def test_the_commands_know_the_servers_of_a_pool(farm, names):
    start(farm, names, OLD[:2], service())
    assert re.search(r"Source.*\n.*10\.4\.0\.101.* dns shop\.service\.consul 7000", farm.ctl("servers"))
    assert "source: dns shop.service.consul 7000" in farm.ctl("why", OLD[0])
    with farm.load():
        assert "FNAT, real servers: 2" in farm.ctl("doctor")


def test_a_trial_undoes_a_name_server_that_does_not_answer(farm, names, capsys):
    start(farm, names, OLD[:2], service())
    file, line = farm.daemon.config, f"nameserver 127.0.0.1 {DNS_PORT}"
    text = file.read_text()
    file.write_text(text.replace(line, f"nameserver 127.0.0.1 {DNS_PORT + 1}"))
    assert main(["reload", "--trial", "1", "--control", str(farm.daemon.control)]) == 1
    assert f"nameserver 127.0.0.1:{DNS_PORT + 1}: gives no usable answer" in capsys.readouterr().err


def test_the_examples_of_the_guide_follow_the_records_that_it_shows(farm, tmp_path):
    text = GUIDE.read_text()
    options = []
    for name, weight, port, target in re.findall(
        r"(?m)^    (\S+)\. +\d+ IN SRV \d+ (\d+) (\d+) (\S+)\.$", text
    ):
        options.append(f"--srv-host={name},{target},{port},1,{weight}")
    for name, address in re.findall(r"(?m)^    (\S+)\. +\d+ IN A +(\S+)$", text):
        options.append(f"--host-record={name},{address}")
    examples = re.findall(r"(?ms)^```\n(virtual_server .*?)^```", text)
    config = re.sub(r"nameserver .*", f"nameserver 127.0.0.1 {DNS_PORT}", "".join(examples))

    def servers():
        rows = farm.servers()
        return [(row["source"], row["address"], row["port"], row["configured_weight"]) for row in rows]

    with contextlib.closing(Dnsmasq(farm.node, tmp_path, "dnsmasq", *options)):
        farm.run(config)
        expected = [
            ("dns shop.service.consul", "10.3.0.11", 21500, 1),
            ("dns shop.service.consul", "10.3.0.12", 24817, 3),
            ("dns shop.default.svc.cluster.local 8080", "10.244.1.7", 8080, 1),
            ("dns shop.default.svc.cluster.local 8080", "10.244.2.4", 8080, 1),
        ]
        equal(servers, expected, within=30, what=farm.daemon.tail)

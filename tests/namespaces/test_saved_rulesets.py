"""The host's firewall loads from a ruleset that was saved beside the nftables dataplane."""

import contextlib
from ipaddress import ip_address
from pathlib import Path

import pytest
from lab import firewall
from lab.access_cases import DENY, group, trying
from lab.chain import CLIENT, POOLS, VIP, Chain, ask, service
from lab.debian import Machine
from lab.saved_rulesets import (
    FIREWALL,
    PERSISTENT,
    PROGRAMS,
    nft,
    require_boot,
    require_firewall,
    router,
    run_trial,
)
from lab.systemd import UNITS
from releases import LAST_RELEASE
from releases.installation import Installation

from keepalive_py.dataplane.nftables import saved_flowtable
from keepalive_py.kernel.nft_tracer import Tracer
from keepalive_py.lab.waiting import equal, eventually
from keepalive_py.net import Endpoint, Family, Protocol, family_of
from keepalive_py.plan.table import ServiceKey
from keepalive_py.system import upgrade


@pytest.fixture
def chain(tmp_path):
    with contextlib.closing(Chain(tmp_path, "nftables")) as built:
        nft(built.node, PROGRAMS[0], FIREWALL)
        yield built


def listing(chain, program=PROGRAMS[0]):
    return nft(chain.node, program, "list ruleset")


def servers_of(chain, clients):
    return {each: ask(chain.connect(VIP[6], source=(each, 0)))[0] for each in clients}


@pytest.mark.release  # too long for CI
def test_a_node_with_every_feature(tmp_path):
    tables = {name.removeprefix("keepalive_py_") for name in run_trial(tmp_path, 0, "nftables")}
    assert tables >= {
        "keepalived", "keepalive_py", "services", "access", "access_owned", "flush_guard", "stray",
        "timeouts", "local", "syn_proxy", "replication",
    }  # fmt: skip


def test_a_flowtable_and_the_table_of_the_doctor(chain, tmp_path, monkeypatch):
    chain.run("flowtable {\n}\n", service())
    keys = [
        ServiceKey(family_of(each), Protocol.TCP, Endpoint(each, 80))
        for each in map(ip_address, VIP.values())
    ]
    keys.append(ServiceKey(Family.INET, fwmark=7))
    with contextlib.closing(chain.node.call(Tracer, keys, None, ["lo"], with_conntrack=True)):
        for program in PROGRAMS:
            require_boot(program, saved := listing(chain, program))
            nft(chain.node, program, f"flush ruleset\n{saved}")
    (tmp_path / "saved").write_text("table inet keepalive_py_flowtable {\n}\n")
    monkeypatch.setattr(saved_flowtable, "FILES", [f"{tmp_path}/*"])
    for version, files in (((6, 12), [f"{tmp_path}/saved"]), ((6, 16), [])):
        monkeypatch.setattr(saved_flowtable, "kernel_version", lambda version=version: version)
        assert [each.where for each in saved_flowtable.find_saved()] == files


def test_a_reload_of_the_firewall_from_an_old_listing_moves_no_client(chain):
    clients = chain.add_clients(6, range(16, 21))
    chain.run(service(6, 80, PERSISTENT))
    saved, servers = listing(chain), servers_of(chain, clients)
    nft(chain.node, PROGRAMS[0], f"flush ruleset\n{saved}")

    def count_clients():
        return sum(listing(chain).count(f"{each} ") for each in clients)

    equal(count_clients, 2 * len(clients), within=20, what="clients and copies")
    assert servers_of(chain, reversed(clients)) == servers


def test_clients_that_came_under_a_shorter_persistence(chain):
    clients, brief = chain.add_clients(6, range(16, 21)), "persistence_timeout 100"
    others = service(6, 81, brief), service(6, 82, PERSISTENT)
    chain.run(service(6, 80, brief), *others)
    servers = servers_of(chain, clients)
    chain.run(service(6, 80, PERSISTENT), *others)
    assert servers_of(chain, reversed(clients)) == servers
    require_boot(PROGRAMS[0], listing(chain))


def test_a_node_with_only_vrrp_removes_what_a_boot_has_brought_back(chain):
    chain.run(router(9, "10.2.0.77"), group("deny", CLIENT[4]), service(4, 80, DENY))
    eventually(lambda: "10.2.0.77" in listing(chain), within=20, what="the filter of no_accept")
    saved = listing(chain)
    chain.daemon.stop()
    nft(chain.node, PROGRAMS[0], f"flush ruleset\n{saved}")
    chain.daemon.options = ("-G",)
    chain.daemon.config.write_text(router(9, "10.2.0.77").replace("no_accept", ""))
    chain.daemon.start_and_wait()
    equal(lambda: firewall.tables(chain.node), {"filter"}, within=20, what="the tables")
    with pytest.raises(Exception, match="stop it first"):
        chain.ctl("clean-up", "--state-directory", str(chain.daemon.directory))


def test_an_upgrade_takes_the_tables_of_the_last_release_over(chain, tmp_path):
    installation = Installation(tmp_path / "installed", LAST_RELEASE)
    chain.daemon.program = str(installation.bin / "keepalive-py")
    clients = chain.add_clients(6, range(16, 21))
    chain.run(group("deny", CLIENT[4]), service(4, 80, DENY), service(6, 80, PERSISTENT))
    servers, kept = servers_of(chain, clients), chain.connect(VIP[6])
    with trying(chain) as connected:
        installation.upgrade()
        chain.daemon._call_and_wait(lambda: chain.daemon.send(upgrade.SIGNAL), "Startup complete")
        assert servers_of(chain, reversed(clients)) == servers
        assert ask(kept)
        chain.daemon.kill()
    assert connected == []
    for program in PROGRAMS:
        require_boot(program, listing(chain, program))


def test_the_unit_of_the_firewall_restarts_and_reloads(tmp_path):
    with contextlib.closing(Machine("node", tmp_path)) as machine:
        machine.write(f"{UNITS}/nftables.service", Path("/lib/systemd/system/nftables.service").read_text())
        machine.write("/etc/nftables.conf", FIREWALL)
        machine.write("/etc/default/keepalive-py", 'DAEMON_ARGS="--dataplane nftables"')
        text = POOLS + group("deny", CLIENT[4]) + service(4, 80, DENY) + service(6, 80, PERSISTENT)
        machine.write("/etc/keepalived/keepalived.conf", text)
        machine.shell("sysctl -w net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1")
        machine.shell("systemctl daemon-reload; systemctl start nftables keepalive-py")
        for head, actions in (("flush ruleset", ("reload", "restart")), ("", ("restart", "restart"))):
            machine.shell(f"keepalive-ctl reload; (echo {head}; nft list ruleset) >/etc/nftables.conf")
            assert "flags owner" in machine.path("/etc/nftables.conf").read_text()
            for action in actions:
                machine.run("systemctl", action, "nftables")
                require_firewall(machine.namespace)

"""Access lists with real packets. tests/traffic runs these cases with nftables, tests/kernel with IPVS."""

import contextlib
import random
import select
import socket
import threading
import time

import pytest

from keepalive_py.dataplane.access.rules import CLIENT_SETS, PASS_WITHOUT_SYN
from keepalive_py.kernel.codecs import nft_expressions as rule
from keepalive_py.kernel.codecs.nft_objects import digest
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.kernel_resources import ACCESS_COPY, PREROUTING, Hook
from keepalive_py.lab.waiting import LabError, equal, eventually
from keepalive_py.net import Family, Protocol
from keepalive_py.system import upgrade
from lab import firewall
from lab.chain import CLIENT, POOLS, PORT, VIP, VIP2, ask, both, service
from lab.site import doctor

NUMBERS = range(16, 32)
ALLOW, DENY = "waddr_group_name good", "daddr_group_name bad"
SILENCE = 0.3  # s after the last expected answer


def group(kind, *lines):
    name = {"allow": "good", "deny": "bad"}[kind]
    return f"{kind}_address_group {name} {{\n" + "".join(f"{line}\n" for line in lines) + "}\n"


def attempt(chain, source, address, port, protocol="TCP"):
    opened = chain.open(chain.client, 6 if ":" in address else 4, protocol)
    opened.bind((source, 0))
    opened.setblocking(False)
    opened.connect_ex((address, port))
    if protocol == "UDP":
        opened.send(b"?")
    return opened


def expect(chain, admitted, address, port=80, protocol="TCP"):
    """All clients try at once. Just these get an answer, and the others not even a refusal."""
    version = 6 if ":" in address else 4
    tried = {n: attempt(chain, both(f"10.1.0.{n}")[version], address, port, protocol) for n in NUMBERS}

    def answered():
        sockets = list(tried.values())
        readable, writable, _ = select.select(sockets, sockets if protocol == "TCP" else [], [], 0)
        return {number for number, each in tried.items() if each in readable + writable}

    eventually(lambda: answered() >= set(admitted), within=20, what=chain.daemon.tail)
    time.sleep(SILENCE)
    assert answered() == set(admitted), (address, port, protocol, answered(), admitted)
    for number, each in tried.items():
        assert not each.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR), number
        each.close()


def checks_every_packet(chain):
    with contextlib.closing(NamedTable("keepalive_py_access", str(chain.node.path))) as table:
        chains = table.listing(without_elements=CLIENT_SETS).chains
    return "before_proxy" not in chains and digest(PASS_WITHOUT_SYN) not in chains.get("before_ipvs", ())


def settle(chain):
    """Wait until only packets that can open a connection are looked up."""
    eventually(lambda: not checks_every_packet(chain), within=30, what="the usual rules")


def drawn(generator):
    """Return lines of both families, which may overlap, and the clients in them."""
    lines, members = [], set()
    for form in ("address", "address", "range", "prefix"):
        first = generator.choice(NUMBERS[:-3])
        first -= first % 4 if form == "prefix" else 0
        last = first + {"address": 0, "range": 2, "prefix": 3}[form]
        members |= set(range(first, last + 1))
        for version, bits in ((4, 30), (6, 126)):
            start, end = (both(f"10.1.0.{each}")[version] for each in (first, last))
            lines.append({"address": start, "range": f"{start}-{end}", "prefix": f"{start}/{bits}"}[form])
    return lines, members


def test_lists_admit_and_deny_clients_of_both_families(chain):
    for version in (4, 6):
        chain.add_clients(version, NUMBERS)
    generator = random.Random(1)
    blocks = [
        service(4, 80, ALLOW, DENY), service(6, 80, ALLOW, DENY, method="NAT"),
        service(4, 53, DENY, protocol="UDP", method="NAT"), service(6, 53, ALLOW, protocol="UDP"),
    ]  # fmt: skip
    for is_first in (True, False):
        (allow, allowed), (deny, denied) = drawn(generator), drawn(generator)
        chain.run(group("allow", *allow), *blocks, group("deny", *deny))
        if is_first:
            settle(chain)
        expect(chain, allowed - denied, VIP[4])
        expect(chain, allowed - denied, VIP[6])
        expect(chain, set(NUMBERS) - denied, VIP[4], 53, "UDP")
        expect(chain, allowed, VIP[6], 53, "UDP")
    refused = chain.daemon.status()["refused_packets"]
    assert [bool(each) for each in refused.values()] == [True] * 4, refused
    assert "packets refused" in chain.ctl("status")
    chain.daemon.config.write_text(POOLS + "".join((group("allow"), group("deny"), *blocks)))
    with pytest.raises(LabError, match="would admit nobody"):
        chain.ctl("reload")
    chain.ctl("reload", "--confirm")
    expect(chain, [], VIP[4])
    chain.daemon.config.write_text(POOLS + "".join((group("deny"), *blocks)).replace(ALLOW, ""))
    chain.ctl("reload")
    expect(chain, NUMBERS, VIP[4])
    assert "keepalive_py_access" not in firewall.tables(chain.node)


@pytest.mark.release(only=["emptied"])  # CI has other cases
@pytest.mark.parametrize("accident", ["emptied", "deleted"])
def test_a_restart_keeps_a_lost_allow_list_until_it_is_taken_off(chain, accident):
    chain.add_clients(4, NUMBERS)
    chain.daemon.options += (f"--state-directory={chain.daemon.config.parent}/state",)
    side = chain.daemon.config.with_name("keepalive_py.conf")
    extension = f"virtual_server {VIP[4]} 80 {{\n{ALLOW}\n}}\n"
    side.write_text(group("allow", "10.1.0.16-17") + extension)
    chain.run(service(4, 80))
    expect(chain, [16, 17], VIP[4])
    side.write_text(group("allow") + extension) if accident == "emptied" else side.unlink()
    for _ in range(2):
        chain.daemon.stop()
        chain.daemon.start_and_wait()
        expect(chain, [16, 17], VIP[4])
        assert "critical" in chain.problems()["config_on_hold"]
    chain.daemon._call_and_wait(lambda: chain.daemon.send(upgrade.SIGNAL), "Startup complete")
    expect(chain, [16, 17], VIP[4])
    side.write_text("# no list\n")
    chain.ctl("reload")
    expect(chain, NUMBERS, VIP[4])
    assert "config_on_hold" not in chain.problems()


def test_a_port_that_changes_only_in_the_main_file_opens_nothing(chain):
    chain.add_clients(4, NUMBERS)
    chain.daemon.options += (f"--state-directory={chain.daemon.config.parent}/state",)
    side = chain.daemon.config.with_name("keepalive_py.conf")
    side.write_text(group("allow", "10.1.0.16") + f"virtual_server {VIP[4]} 80 {{\n{ALLOW}\n}}\n")
    chain.run(service(4, 80))
    chain.daemon.config.write_text(POOLS + service(4, 81))
    chain.daemon.reload()
    eventually(lambda: "reload_refused" in chain.problems(), within=20, what=chain.daemon.tail)
    chain.daemon.stop()
    chain.daemon.start_and_wait()
    expect(chain, [16], VIP[4])
    side.write_text(side.read_text().replace(" 80 ", " 81 "))
    chain.ctl("reload")
    expect(chain, [16], VIP[4], 81)


def test_groups_marks_all_ports_and_the_syn_proxy(chain):
    chain.add_clients(4, NUMBERS)
    to_port = rule.only(Family.INET, Protocol.TCP) + rule.load(rule.DESTINATION_PORT)
    marking = to_port + rule.compare((90).to_bytes(2)) + firewall.set_mark(7)
    firewall.add_rules(chain.node, Hook("filter", PREROUTING, -150), marking)
    chain.run(
        f"global_defs {{\nsyn_proxy_rate 0\nnftables_ipvs\n}}\nvirtual_server_group g {{\n{VIP[4]} 82\n}}\n",
        group("allow", "10.1.0.16-19"), group("deny", "0.0.0.0/0", "::/0"),
        service(4, 0, ALLOW, head="group g"), service(4, 0, ALLOW, head="fwmark 7", method="NAT"),
        service(4, 0, DENY, "persistence_timeout 9", head=f"{VIP2[4]} 0"), service(head=f"{VIP2[4]} 80"),
        service(4, 83, ALLOW, "syn_proxy"),
    )  # fmt: skip
    settle(chain)
    for port in (82, 83, 90):
        expect(chain, range(16, 20), VIP[4], port)
    expect(chain, (), VIP2[4], PORT)
    expect(chain, NUMBERS, VIP2[4], 80)


def test_a_reload_cuts_off_a_client_and_the_doctor_names_the_list(chain):
    (other,) = chain.add_clients(4, [16])
    chain.run(group("deny", "10.9.0.1"), service(4, 80, DENY))
    denied, kept = (chain.connect(source=(each, 0)) for each in (CLIENT[4], other))
    assert all(map(ask, (denied, kept)))
    settle(chain)
    chain.run(group("deny", "10.9.0.0/24"), service(4, 80, DENY))  # denies nobody who is connected
    settle(chain)
    chain.run(group("deny", "10.1.0.0/29"), service(4, 80, DENY))
    denied.send(b"?")
    assert ask(kept)
    assert not select.select([denied], [], [], SILENCE)[0]
    output = doctor(chain.node, "--control", str(chain.daemon.control), "--client", CLIENT[4], "--wait", "1")
    output = str(output)
    assert "deny_address_group bad has 10.1.0.0-10.1.0.7" in output, output
    assert "not translated" not in output, output
    assert checks_every_packet(chain)
    assert not select.select([denied], [], [], 0)[0]


@contextlib.contextmanager
def trying(chain):
    """Let the client try all the time. Yields the ports of the attempts that got a connection."""
    connected, attempts, stop = [], [], threading.Event()

    def run():
        while not stop.is_set():
            with socket.socket() as each:
                each.settimeout(0.01)
                attempts.append(each.connect_ex((VIP[4], 80)))
                if attempts[-1] == 0:
                    connected.append(each.getsockname()[1])
            time.sleep(0.03)

    thread = threading.Thread(target=chain.client.inside, args=(run,))
    thread.start()
    try:
        yield connected
        eventually(lambda: len(attempts) > 20, within=30, what="enough attempts")
    finally:
        stop.set()
        thread.join()


@pytest.mark.release(suite="kernel")  # CI has this with nftables
@pytest.mark.real_clock  # its clients must meet the daemon at work
def test_a_denied_client_never_gets_a_connection(chain):
    (other,) = chain.add_clients(4, [16])
    many = [
        f"10.{50 + n // 250}.{n % 250}.{'1' if n % 2 else '0/25'}" for n in range(20_000)
    ]  # several transactions
    denying = group("deny", CLIENT[4], *many), service(4, 80, DENY, method="NAT")
    allowing = group("allow", other), service(4, 80, ALLOW)

    def is_served():
        with contextlib.suppress(OSError):
            return ask(chain.connect(source=(other, 0)))

    with trying(chain) as connected:
        for blocks in (denying, allowing, (service(4, 81),), denying):
            chain.run(*blocks)
        settle(chain)
        for _ in range(3):
            firewall.flush_ruleset(chain.node)
            eventually(is_served, within=20, what=chain.daemon.tail)
        chain.daemon._call_and_wait(lambda: chain.daemon.send(upgrade.SIGNAL), "Startup complete")
        assert is_served()
        chain.daemon.kill()
        time.sleep(0.1)
        chain.run(*denying)
        assert is_served()
        assert "access_list_missing" not in chain.problems()
        chain.daemon.kill()
        chain.run(service(4, 81))
        chain.run(*allowing)
        chain.daemon.stop()
    assert connected == []
    assert firewall.tables(chain.node) == set()


def test_several_lists_of_a_service_all_count(chain):
    chain.add_clients(4, NUMBERS)
    first = group("allow", "10.1.0.16-19") + group("deny", "10.1.0.24")
    second = (group("allow", "10.1.0.24-27") + group("deny", "10.1.0.16")).replace(" {", "2 {")
    chain.run(first, second, service(4, 80, f"{ALLOW} good2", DENY, f"{DENY}2"))
    expect(chain, (17, 18, 19, 25, 26, 27), VIP[4])


@pytest.mark.release(suite="kernel")  # CI has this with nftables
def test_a_service_with_a_faulty_list_is_not_served(chain):
    chain.add_clients(4, NUMBERS)
    chain.run(group("deny", "ipset:bots"), service(4, 80, DENY), service(4, 81), service(4, 82, ALLOW))
    expect(chain, (), VIP[4], 80)
    expect(chain, (), VIP[4], 82)
    assert ask(chain.connect(port=81))
    assert "deny_address_group bad has the line `ipset:bots`" in chain.problems()["access_list_missing"]


@pytest.mark.release(suite="kernel")  # CI has this with nftables
def test_a_service_is_not_served_until_the_kernel_takes_its_list(chain):
    with contextlib.closing(NamedTable("keepalive_py_access", str(chain.node.path))) as squatter:
        assert squatter.own()
        chain.run(group("deny", "10.9.0.1"), service(4, 80, DENY), service(4, 81))
        assert "access_list_missing" in chain.problems()
        with pytest.raises(ConnectionRefusedError):
            chain.connect()
        assert ask(chain.connect(port=81))
    equal(chain.problems, {}, within=30, what="the problems")
    eventually(lambda: chain.open(chain.client, 4).connect_ex((VIP[4], 80)) == 0, within=20, what="service")


def test_one_table_outlasts_a_flush_and_the_other_the_daemon(chain):
    chain.add_clients(4, NUMBERS)
    chain.run(group("allow", "10.1.0.16-19"), service(4, 80, ALLOW))
    everything = firewall.tables(chain.node)
    with trying(chain) as connected:
        firewall.flush_ruleset(chain.node)
        assert ACCESS_COPY in firewall.tables(chain.node)
        equal(lambda: firewall.tables(chain.node), everything, within=20, what="the tables")
        expect(chain, range(16, 20), VIP[4])
        chain.daemon.kill()
        expect(chain, range(16, 20), VIP[4])
    assert connected == []


def test_an_empty_allow_list_admits_nobody(chain):
    chain.add_clients(4, NUMBERS)
    services = service(4, 80, ALLOW, method="NAT"), service(4, 81, DENY, method="NAT")
    chain.run(group("allow"), group("deny"), *services)
    expect(chain, NUMBERS, VIP[4], 81)
    expect(chain, [], VIP[4], 80)
    chain.run(group("allow", "10.1.0.17"), group("deny"), *services)
    expect(chain, [17], VIP[4], 80)

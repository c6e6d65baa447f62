"""The diagnosis with the nftables dataplane, and the doctor as a command."""

import socket
import subprocess
import threading
import time
from collections import Counter
from contextlib import closing
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace

import pytest
from lab import firewall
from lab.chain import CLIENT, LOCAL, SERVERS, VIP, service
from lab.site import doctor, outcomes
from lab.visitors import request, visiting
from strategies import loaded

from keepalive_py.cli.ctl import main
from keepalive_py.client.blocking import Client
from keepalive_py.diagnosis import component
from keepalive_py.diagnosis.half_open import read_sample, traffic_fingerprint
from keepalive_py.diagnosis.host import sysctl_command
from keepalive_py.kernel import nft_tracer
from keepalive_py.kernel.codecs.conntrack_changes import RECORDS
from keepalive_py.kernel.codecs.nft_trace import FIRST_PACKETS, MAX_CONNECTIONS, NEW_PER_SECOND
from keepalive_py.kernel.nft_table import NamedTable
from keepalive_py.kernel.nft_tracer import Tracer
from keepalive_py.lab.waiting import eventually
from keepalive_py.net import Endpoint, Family, Protocol
from keepalive_py.plan.table import ServiceKey
from keepalive_py.sessions.replication import rules
from keepalive_py.sessions.replication.entry_rules import ESTABLISHED
from keepalive_py.sessions.replication.messages import Settings
from keepalive_py.sessions.replication.table import ConnectionTable


def test_a_lost_return_route_is_shown_and_explained(chain, capsys):
    chain.run(service(4, 80, method="NAT"), service(6, 80), service(4, 53, protocol="UDP"))
    control = ("--control", str(chain.daemon.control))
    result = doctor(chain.node, *control)
    assert (result["state"], result["summary"]) == ("unknown", "no client was seen to get through")
    assert [outcomes(result, index)["client"] for index in range(3)] == ["untested"] * 3
    targets = ((VIP[4], 80, "TCP"), (VIP[6], 80, "TCP"), (VIP[4], 53, "UDP"))
    with visiting(lambda: all(request(chain.client, *target) for target in targets)):
        result = doctor(chain.node, *control, "--wait", "30")
    assert result["state"] == "ok", result["summary"]
    assert {each for index in range(2) for each in outcomes(result, index).values()} == {"ok"}
    assert [step for step, outcome in outcomes(result, 2).items() if outcome != "ok"] == ["mtu"]
    chain.back.request("route", "add", dst="10.1.0.0/24", type="blackhole")
    with visiting(lambda: request(chain.client, VIP[4])):
        eventually(lambda: "half_open" in chain.problems(), within=50, what=chain.daemon.tail)
    place = ("--namespace", str(chain.node.path), *control)
    assert main(["doctor", f"{VIP[4]}:80", "--wait", "0.1", *place]) == 2
    first, *others = capsys.readouterr().out.splitlines()
    assert first.startswith("CRITICAL: ")
    assert "no return route through this node" in first
    assert [line for line in others if not line.startswith(" ")] == [f"TCP {VIP[4]}:80"]
    assert any(line.endswith("ip route replace default via 10.3.0.1") for line in others)
    assert any(
        line.startswith("  not seen  client          no client has arrived in 0.1 s: ") for line in others
    )


def examine(chain, *words):
    return doctor(chain.node, "--control", str(chain.daemon.control), *words)


def entries(chain, state):
    return [each.state for each in chain.node.call(read_sample, "nftables")].count(state)


def test_only_packets_of_the_services_call_for_a_new_sample(chain):
    chain.run(service(4, 80), service(6, 80))
    keys = [ServiceKey(Family.INET, Protocol.TCP, Endpoint(ip_address(VIP[4]), 80))]
    keys.append(ServiceKey(Family.INET6, Protocol.TCP, Endpoint(ip_address(VIP[6]), 80)))
    table = dict.fromkeys(keys, SimpleNamespace(destinations={}))
    seen = [chain.node.call(traffic_fingerprint, "nftables", table) for _ in range(2)]
    assert seen[0] == seen[1] != ""
    for version in (4, 6):
        assert request(chain.client, VIP[version])
        seen.append(chain.node.call(traffic_fingerprint, "nftables", table))
    assert len(set(seen)) == 3


def test_the_order_of_handshakes_decides_and_not_their_number(chain):
    chain.run(service(method="NAT", weights={"a": 1}))
    earlier = [chain.connect() for _ in range(100)]
    route = {"dst": "10.1.0.0/24", "type": "blackhole"}
    chain.back.request("route", "add", **route)
    with visiting(lambda: request(chain.client, VIP[4])):
        eventually(lambda: "half_open" in chain.problems(), within=50, what=chain.daemon.tail)
    assert entries(chain, "ESTABLISHED") == len(earlier)
    result = examine(chain)
    assert (result["state"], result["cause"]["kind"]) == ("critical", "no_return_route")
    alone = doctor(chain.node, "--control", "/nonexistent", "-f", str(chain.daemon.config))
    assert (alone["state"], outcomes(alone)["way back"]) == ("warning", "warning")

    chain.back.request("route", "del", **route)
    assert request(chain.client, VIP[4])
    eventually(lambda: "half_open" not in chain.problems(), within=50, what=chain.daemon.tail)
    assert examine(chain)["state"] == "unknown"


def test_lost_answers_are_critical_only_for_a_client_that_was_served(chain):
    chain.run(service(weights={"a": 1}))
    (forged,) = chain.add_clients(4, [9])
    chain.front.request("route", "add", dst=f"{forged}/32", type="blackhole")
    with visiting(lambda: request(chain.client, VIP[4], source=forged)):
        result = examine(chain, "--wait", "30")
    assert (result["state"], result["cause"]["kind"]) == ("warning", "answers_lost")

    def is_remembered():
        return request(chain.client, VIP[4]) and CLIENT[4] in str(
            Client(str(chain.daemon.control)).get("/v1/handshakes")["completed"]
        )

    eventually(is_remembered, within=50, what="the client", every=0.5)
    chain.node.output(["conntrack", "-D", "-p", "tcp", "-s", CLIENT[4]])  # as a minute after their close
    assert not entries(chain, "TIME_WAIT")
    chain.front.request("route", "add", dst=f"{CLIENT[4]}/32", type="blackhole")
    with visiting(lambda: request(chain.client, VIP[4])):
        result = examine(chain, "--wait", "30")
    assert (result["state"], result["cause"]["kind"]) == ("critical", "answers_lost")


def tables(chain):
    return [name for name in firewall.tables(chain.node) if "doctor" in name]


def test_the_rules_of_a_killed_doctor_vanish(chain):
    chain.run(service())
    program = Path(chain.daemon.program).with_name("keepalive-ctl")
    words = [program, "doctor", "--control", chain.daemon.control, "--wait", "60"]
    with chain.node.call(subprocess.Popen, words, stdout=subprocess.DEVNULL) as child:
        try:
            eventually(lambda: tables(chain), within=50, what="the table of the doctor")
        finally:
            child.kill()
    assert tables(chain) == []


def test_a_named_client_is_watched_alone(chain):
    chain.run(service())
    (other,) = chain.add_clients(4, [9])
    chain.node.request("route", "add", dst=f"{other}/32", type="unreachable")
    with visiting(lambda: [request(chain.client, VIP[4], source=each) for each in (CLIENT[4], other)][0]):
        assert examine(chain, "--wait", "30", "--client", CLIENT[4])["state"] == "ok"
        cause = examine(chain, "--wait", "30", "--client", other)["cause"]
        nobody = examine(chain, "--wait", "1", "--client", "10.1.0.77")
    assert (cause["kind"], cause["severity"]) == ("no_route_to_client", "critical")
    assert nobody["state"] != "ok"
    assert outcomes(nobody)["client"] == "untested"


def test_a_flood_is_traced_only_in_part(chain):
    chain.run(service(protocol="UDP"))
    key = ServiceKey(Family.INET, Protocol.UDP, Endpoint(ip_address(VIP[4]), 80))
    clients = [chain.connect(protocol="UDP") for _ in range(200)]
    with closing(chain.node.call(Tracer, [key], None, ["up", "down"], with_conntrack=True)) as tracer:
        began = time.monotonic()
        for _ in range(30):
            for client in clients:
                client.send(b"?")
            tracer.read(0.01)
        seconds = time.monotonic() - began
    counts = Counter(each.first.source for each in tracer.traces.all if each.first.target == key.endpoint)
    assert 0 < len(counts) <= min(MAX_CONNECTIONS, NEW_PER_SECOND * (seconds + 1))
    assert max(counts.values()) <= FIRST_PACKETS + seconds + 1


def test_a_kernel_without_owned_tables_is_not_watched(chain, monkeypatch):
    monkeypatch.setattr(nft_tracer, "TABLE_OWNER", 1 << 20)  # which this kernel does not know either
    chain.run(service())
    result = examine(chain)
    (step,) = (each for each in result["services"][0]["steps"] if each["step"] == "client")
    assert (result["state"], step["outcome"]) == ("unknown", "untested")
    assert "cannot watch packets" in step["notes"][0]
    assert "Linux 5.13" in step["notes"][0]
    assert outcomes(result)["server"] == "ok"


def inferred(host, text, dataplane="ipvs"):
    """Return the problems that the daemon finds without a packet."""
    config = loaded(text).config
    return host.call(lambda: [each.kind for each in component._inspect(config, 0, dataplane)])


def test_dr_needs_a_server_on_the_link_or_as_next_hop(chain):
    def dr(address):
        return service(method="DR", to_port=80, weights={"a": 1}).replace(SERVERS["a"][4], address)

    chain.node.route("10.8.0.1/32", "10.3.0.2")
    assert inferred(chain.node, dr("10.3.0.2")) == []
    assert inferred(chain.node, dr("10.8.0.1")) == []
    assert inferred(chain.node, dr("10.4.0.11")) == ["not_on_link"]


@pytest.mark.parametrize(("priority", "kinds"), [(254, ["vrrp_no_accept"]), (255, [])])
def test_no_accept_does_not_apply_to_the_owner(chain, priority, kinds):
    instance = f"vrrp_instance v {{\ninterface up\nvirtual_router_id 1\npriority {priority}\nno_accept\n"
    instance += f"virtual_ipaddress {{\n{VIP[4]}\n}}\n}}\n"
    assert inferred(chain.node, instance + service(method="NAT")) == kinds


def test_the_names_in_a_remedy_are_quoted(chain):
    chain.server.connect("a;b", chain.client, "other")
    chain.server.add_addresses("a;b", f"{VIP[4]}/24")
    cause = doctor(chain.server, "--real-server", "--method", "DR", f"{VIP[4]}:80")["cause"]
    assert cause["remedy"].startswith(f"ip address del {VIP[4]}/24 dev 'a;b'; ")
    assert (
        sysctl_command(Family.INET, "rp_filter", 0, "a;b.1") == "sysctl -w 'net.ipv4.conf.a;b/1.rp_filter=0'"
    )


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["-f", "/nonexistent"], "/nonexistent is missing or invalid"),
        (["-f", "FILE", "192.0.2.77"], "has no virtual server 192.0.2.77"),
        (["--real-server", "-f", "FILE"], "use --method"),
        (["--real-server", "--method", "dr", "192.0.2.1"], "as ADDRESS:PORT"),
        (["-f", "FILE", "--namespace", "/nonexistent"], "/nonexistent"),
    ],
)
def test_what_cannot_be_examined_is_unknown(tmp_path, capsys, words, text):
    (tmp_path / "FILE").write_text(service(method="NAT"))
    words = [str(tmp_path / word) if word == "FILE" else word for word in words]
    assert main(["doctor", "--control", str(tmp_path / "none"), *words]) == 3
    output = capsys.readouterr().out
    assert output.startswith("UNKNOWN: ")
    assert text in output


def copy_of(port):
    """Return a connection of another node."""
    client, virtual, local, server = map(socket.inet_aton, (CLIENT[4], VIP[4], "10.200.2.1", SERVERS["a"][4]))
    return RECORDS[4].pack(Protocol.TCP, client, port, virtual, 80, local, port, server, 7000, ESTABLISHED)


def open_table(chain):
    """Copies have a lifetime only with this setting, which replication makes."""
    chain.node.sysctl("net.netfilter.nf_conntrack_tcp_be_liberal", 1)
    return closing(chain.node.call(ConnectionTable))


def test_the_clients_of_another_node_prove_nothing(chain):
    chain.run(service())
    ports, lock = iter(range(1024, 2024)), threading.Lock()

    def receive_copy():
        with lock:
            return chain.node.call(table.create, 4, copy_of(next(ports))) == ([], [])

    with open_table(chain) as table, visiting(receive_copy) as created:
        result = examine(chain, "--wait", "1")
    assert all(created)
    assert (result["state"], result["summary"]) == ("unknown", "no client was seen to get through")


def test_a_syn_that_waits_for_the_end_of_a_stale_entry_is_no_fault(chain):
    """No replicator runs, so the entry stays, and the client never gets through."""
    chain.run(service())
    # The service outlives a killed daemon. A living one would remove the rules that it has not configured.
    chain.daemon.kill()
    virtual, own = map(socket.inet_aton, (VIP[4], LOCAL[4]))
    services = ((virtual, Protocol.TCP, 80),)
    settings = Settings("", (), 0, "", "", "", services, (own,), ("10.200.0.0/16",), 0, b"")
    with (
        closing(NamedTable(rules.NAME, str(chain.node.path))) as kernel,
        open_table(chain) as table,
    ):
        kernel.keep(rules.table(settings))
        assert chain.node.call(table.create, 4, copy_of(1024)) == ([], [])

        def connect():
            with chain.client.call(socket.socket) as each:
                each.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                each.bind((CLIENT[4], 1024))
                each.settimeout(0.1)
                return each.connect_ex((VIP[4], 80)) == 0

        with visiting(connect) as connected:
            result = examine(chain, "-f", str(chain.daemon.config), "--wait", "30")
    assert not any(connected)
    assert result["state"] == "unknown", result["summary"]
    (step,) = (each for each in result["services"][0]["steps"] if each["step"] == "client")
    assert "a SYN waits until session replication has deleted a stale entry of its ports" in step["notes"]


def test_an_edit_that_does_not_run_is_not_examined(chain):
    chain.run(service(4, 80))
    file = Path(Client(str(chain.daemon.control)).get("/v1/config")["file"])
    file.write_text(file.read_text().replace(f"{VIP[4]} 80", f"{VIP[4]} 8"))
    result = examine(chain, f"{VIP[4]}:80")
    assert (result["files_differ"], outcomes(result)["table"]) == (True, "ok")

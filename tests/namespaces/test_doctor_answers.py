"""The doctor calls a step ok only if it has seen it work, and takes no scanner for a failing client."""

import asyncio
import gc
import socket
import time
from contextlib import closing, contextmanager
from functools import partial
from itertools import cycle
from random import Random

import pytest
from lab import generated_setups, scanners
from lab.generated_setups import Farm
from lab.hidden_server import check_hidden_server
from lab.site import TIMEOUT, VIP, doctor, outcomes
from lab.visitors import visiting

from keepalive_py.diagnosis.transfer import AT_ONCE


def run(setup, method="NAT", version=4, noise=scanners.QUIET):
    return generated_setups.run_setup("nftables", setup, method, version, noise, Random(0))


@pytest.mark.release(only=["NAT-4"])  # CI has other cases
@pytest.mark.parametrize(("method", "version"), [("NAT", 4), ("FNAT", 6)])
def test_the_rule_that_drops_icmp_errors_is_named_and_its_remedy_works(tmp_path, method, version):
    with closing(Farm(tmp_path, method, version, "nftables")) as farm:
        trial = generated_setups.narrow_way(farm, scanners.QUIET, Random(0), "node forward")
        cause = trial.result["cause"]
        assert (any(trial.served), cause["severity"], cause["kind"]) == (False, "critical", "firewall_drops")
        assert "chain c of table inet narrow" in cause["evidence"]
        assert outcomes(trial.result)["mtu"] != "ok"
        farm.node.output(["sh", "-ec", cause["remedy"]])
        served, result = farm.examine(scanners.QUIET, Random(0), "--timeout", "20")
    assert (all(served), result["state"]) == (True, "ok"), result["summary"]


def test_a_handshake_without_an_answer_is_not_ok(tmp_path):
    with closing(Farm(tmp_path, "FNAT", 4, "nftables")) as farm:
        farm.serve()
        farm.warm_up()
        farm.hung = {"rs1", "rs2"}
        served, result = farm.examine(scanners.CONNECTING, Random(0))
    assert (any(served), result["state"], outcomes(result)["server"]) == (False, "unknown", "untested")


@pytest.mark.parametrize("reaches_it", [True, False], ids=["a late client", "no client"])
def test_a_scanner_does_not_hide_a_server_that_hangs(tmp_path, monkeypatch, reaches_it):
    check_hidden_server(tmp_path, monkeypatch, "nftables", "NAT", reaches_it=reaches_it)


class Collector(asyncio.Protocol):
    """Takes data, and answers only a question mark at its end."""

    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        if data.endswith(b"?"):
            self.transport.write(b"done")


class SlowCollector(Collector):
    """Closes a second after its client, or never if its server hangs."""

    def __init__(self, farm, name):
        self.farm = farm
        self.name = name

    def eof_received(self):
        self.farm.transports.append(self.transport)  # or the garbage collector would close it
        if self.name not in self.farm.hung:
            asyncio.get_running_loop().call_later(1, self.transport.close)
        return True


def send_and_close(client):
    client.sendall(b"a line for the log")
    client.shutdown(socket.SHUT_WR)
    return client.recv(10) == b""


def send_and_leave(client):
    client.sendall(b"a line for the log", socket.MSG_MORE)  # it travels with the FIN
    return True


def ask_and_give_up(client):
    client.sendall(b"a request that gets no answer")
    time.sleep(3 * AT_ONCE)
    return False


def upload(client):
    """It takes more packets than the doctor traces."""
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for _ in range(100):
        client.sendall(bytes(10_000))
    client.sendall(b"?")
    return client.recv(10) == b"done"


@contextmanager
def without_garbage_collection():
    """The clients share this process with the doctor. A full collection between a client's data and its FIN
    can last longer than AT_ONCE on a busy machine, and the client would look like one that has given up."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


def examine_collectors(tmp_path, talk, hung=()):
    """Return whether each client was served, and the doctor's result."""

    def visit():
        with farm.client.call(socket.create_connection, (VIP[4], 80), TIMEOUT) as client:
            return talk(client)

    with closing(Farm(tmp_path, "NAT", 4, "nftables")) as farm:
        farm.serve()
        farm.size = len(b"done")
        farm.warm_up()
        farm.hung = set(hung)
        with without_garbage_collection(), visiting(visit) as served:
            result = farm.doctor("--wait", "30", "--timeout", "5")
    return served, result


@pytest.mark.parametrize("talk", [send_and_close, upload])
def test_healthy_clients_that_get_no_early_answer_are_ok(tmp_path, monkeypatch, talk):
    monkeypatch.setattr(generated_setups, "_Application", lambda *_: Collector())
    served, result = examine_collectors(tmp_path, talk)
    assert (all(served), result["state"]) == (True, "ok"), result["summary"]


@pytest.mark.parametrize(("hung", "state"), [((), "ok"), (("rs2",), "unknown")], ids=["healthy", "one hangs"])
def test_a_one_way_service_that_always_has_open_connections(tmp_path, monkeypatch, hung, state):
    monkeypatch.setattr(generated_setups, "_Application", SlowCollector)
    _, result = examine_collectors(tmp_path, send_and_leave, hung)
    assert result["state"] == state, result["summary"]


def test_one_way_clients_do_not_hide_those_that_give_up(tmp_path, monkeypatch):
    monkeypatch.setattr(generated_setups, "_Application", lambda *_: Collector())
    talks = cycle([send_and_leave, ask_and_give_up])
    _, result = examine_collectors(tmp_path, lambda client: next(talks)(client))
    assert result["state"] == "unknown", result["summary"]


@pytest.mark.parametrize("silent", [{"rs2"}, {"rs1", "rs2"}], ids=["one", "all"])
def test_a_service_with_late_answers_is_ok_if_that_is_expected(tmp_path, monkeypatch, silent):
    monkeypatch.setattr(generated_setups, "PATIENCE", 2.0)
    with closing(Farm(tmp_path, "NAT", 4, "nftables")) as farm:
        farm.serve(f'global_defs {{\nexpected_problem request_unanswered "TCP {VIP[4]}:80"\n}}\n')
        farm.warm_up()
        farm.hung = silent
        _, result = farm.examine(scanners.QUIET, Random(0), "--wait", "30")
    assert result["state"] == "ok", result["summary"]


def test_a_withdrawn_address_is_named():
    trial = run(generated_setups.withdrawn_address)
    assert (trial.result["cause"]["kind"], outcomes(trial.result)["address"]) == (
        "address_withheld",
        "warning",
    )


def test_a_scanner_that_shares_the_address_of_served_clients_is_a_warning():
    trial = run(generated_setups.busy_service, "FNAT", noise=scanners.SHARED)
    assert all(trial.served)
    assert trial.result["state"] != "critical", trial.result["summary"]


@pytest.mark.parametrize(("address", "outcome"), [("0.0.0.0", "untested"), (VIP[4], "ok")])
def test_a_udp_server_behind_dr_has_to_bind_the_virtual_address(tmp_path, address, outcome):
    with closing(Farm(tmp_path, "DR", 4, "nftables")) as farm:
        server = farm.servers[0]
        with server.call(partial(socket.socket, type=socket.SOCK_DGRAM)) as listener:
            listener.bind((address, 5060))
            result = doctor(server, "--real-server", "--method", "DR", "--udp", f"{VIP[4]}:5060")
    assert outcomes(result)["listener"] == outcome

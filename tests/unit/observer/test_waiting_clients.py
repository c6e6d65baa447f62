"""An ejection looks up its waiting clients, and searches conntrack only if it cannot know them."""

from ipaddress import ip_address
from types import SimpleNamespace

import pytest

from keepalive_py.config.model import Forwarding
from keepalive_py.kernel.codecs.nft_frame import encode_endpoint
from keepalive_py.net import Endpoint, Family, Protocol
from keepalive_py.observer import waiting_clients
from keepalive_py.observer.targets import ForwardingMode, Target
from keepalive_py.plan.table import ServiceKey

CLIENT, VIP, DEAD, ALIVE = map(ip_address, ("198.51.100.7", "192.0.2.1", "10.0.0.1", "10.0.0.2"))
TARGET = Target(ForwardingMode(Forwarding.NAT, Family.INET, Family.INET), encode_endpoint(DEAD, 8080))


def service(port):
    return ServiceKey(family=Family.INET, protocol=Protocol.TCP, endpoint=Endpoint(VIP, port))


def attempts(keys, pending):
    elements = {encode_endpoint(CLIENT, port) + encode_endpoint(server, 8080) for port, server in pending}
    table = SimpleNamespace(expirations=lambda name: [(element, 1000) for element in elements])
    handshakes = waiting_clients.read_handshakes(table, [TARGET.mode])
    return None if handshakes is None else waiting_clients.find_attempts(handshakes, {TARGET: keys})


def test_each_waiting_client_is_looked_up_in_each_service_of_its_server():
    found = attempts([service(80), service(443)], [(1000, DEAD), (1001, ALIVE)])
    assert found == {(CLIENT.packed, 1000, VIP.packed, port) for port in (80, 443)}


@pytest.mark.parametrize(
    "keys", [None, [service(80), service(0)], [ServiceKey(family=Family.INET, fwmark=7)]]
)
def test_unknown_virtual_addresses_or_ports_need_a_search(keys):
    assert attempts(keys, [(1000, DEAD)]) is None


@pytest.mark.slow
def test_a_set_that_may_have_been_full_needs_a_search():
    others = [(port, ALIVE) for port in range(waiting_clients.MAX_PENDING + 1)]
    assert attempts([service(80)], others) is None


def test_too_many_lookups_give_way_to_a_search():
    assert attempts([service(port) for port in range(1, 202)], [(port, DEAD) for port in range(100)]) is None


def test_a_late_answer_is_of_use_only_until_the_next_syn_is_due(monkeypatch):
    monkeypatch.setattr(waiting_clients, "time", SimpleNamespace(monotonic=lambda: 100))
    ages = {b"young": 0.5, b"repeated": 2, b"old": 4, b"hurried": 0.1, b"moved": 0.9}
    handshakes = {
        client: waiting_clients.Handshake(client, TARGET, 100 - age) for client, age in ages.items()
    }
    written = {}
    codec = SimpleNamespace(add_for=lambda name, seconds: written.update({name: seconds}) or ())
    table = SimpleNamespace(keys=lambda name: {handshakes[b"moved"].key}, codec=codec)
    waiting_clients.abandon(handshakes.values(), set(handshakes.values()) - {handshakes[b"hurried"]}, table)
    assert written["awaited_nat4"] == pytest.approx({b"young": 0.6, b"repeated": 1.2})
    assert len(written["abandoned_nat4"]) == 4

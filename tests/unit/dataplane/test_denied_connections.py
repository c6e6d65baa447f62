"""The search for connections of denied clients, which decides whether every packet is looked up."""

import random
from ipaddress import ip_address

import pytest

from keepalive_py.config.blocks.access_lists import EVERYBODY, AccessList
from keepalive_py.config.blocks.virtual_server_group import read_range
from keepalive_py.config.model import Config
from keepalive_py.dataplane.access import connections
from keepalive_py.dataplane.access.policy import OPEN, Policy
from keepalive_py.dataplane.access.rules import CLOSED, ClientSets
from keepalive_py.net import AddressRange, Endpoint, Family, Protocol
from keepalive_py.plan.table import ServiceKey

TIMEOUT = 900
DENYING = Policy(deny=("bad",))


def client_sets(allowed, denied):
    allow, deny = {"good": AccessList("good", tuple(allowed))}, {"bad": AccessList("bad", tuple(denied))}
    return ClientSets(Config(allow_lists=allow, deny_lists=deny))


@pytest.mark.parametrize("last", ["255.255.255.255", "ffff:" * 7 + "ffff", "10.0.1.9", "fd00::109"])
def test_a_client_is_denied_as_the_lines_say(last):
    generator, clients = random.Random(1), [ip_address(last) - each for each in range(30)][::-1]
    family = Family.INET6 if ":" in last else Family.INET

    def drawn():
        starts = generator.choices(range(30), k=4)
        return [
            AddressRange(clients[at], clients[min(29, at + generator.choice((0, 1, 7)))]) for at in starts
        ]

    for _ in range(50):
        allowed, denied = drawn(), drawn()
        sets = client_sets(allowed, denied)
        for policy in (OPEN, CLOSED, DENYING, Policy(allow=("good",)), Policy(("good",), ("bad",))):
            denies = sets.denial_test(policy, family)
            for client in clients:
                is_denied = policy.deny and any(client in each for each in denied)
                is_unknown = policy.allow and not any(client in each for each in allowed)
                assert denies(client.packed) == bool(is_denied or is_unknown or policy.fault)


def at_port(port):
    return ServiceKey(Family.INET, Protocol.TCP, Endpoint(ip_address("192.0.2.1"), port))


@pytest.fixture
def listed(tmp_path, monkeypatch):
    """Returns a function that sets IPVS's connections, each a client and a port of 192.0.2.1."""
    monkeypatch.setattr(connections.kernel.namespaces, "thread_net", lambda: tmp_path)
    monkeypatch.setattr(connections.Pace, "is_due", True)

    def write(*ends):
        lines = (
            f"TCP {ip_address(client).packed.hex()} 1388 C0000201 {port:04X} 0A04000B 0050 ESTABLISHED 899\n"
            for client, port in ends
        )
        (tmp_path / "ip_vs_conn").write_text("".join(lines))

    return write


@pytest.mark.parametrize(
    ("policies", "client", "port", "is_found"),
    [
        ({at_port(80): DENYING}, "10.1.0.1", 80, True),
        ({at_port(80): DENYING}, "10.1.1.1", 80, False),
        ({at_port(80): DENYING}, "10.1.0.1", 81, False),
        ({at_port(0): DENYING, at_port(80): OPEN}, "10.1.0.1", 81, True),
        ({at_port(0): DENYING, at_port(80): OPEN}, "10.1.0.1", 80, False),
        ({ServiceKey(Family.INET, fwmark=7): DENYING}, "10.1.0.1", 81, True),
        ({ServiceKey(Family.INET6, fwmark=7): CLOSED}, "10.1.0.1", 81, False),
    ],
)
def test_a_connection_counts_if_its_service_bars_its_client(listed, policies, client, port, is_found):
    denied_connections = connections.DeniedConnections(policies, client_sets([], [read_range("10.1.0.0/24")]))
    listed((client, port))
    denied_connections.search(TIMEOUT)
    assert denied_connections.may_exist == is_found
    listed()
    denied_connections.search(TIMEOUT)
    assert not denied_connections.may_exist


def test_connections_that_are_too_many_to_read_have_to_expire(listed, monkeypatch):
    monkeypatch.setattr(connections, "MAX_READING_TIME", 0)
    denied_connections = connections.DeniedConnections(
        {at_port(80): DENYING}, client_sets([], EVERYBODY.values())
    )
    listed(*[("10.1.0.1", 81)] * 100)
    denied_connections.search(TIMEOUT)
    assert denied_connections.may_exist
    denied_connections.search(0)
    assert not denied_connections.may_exist

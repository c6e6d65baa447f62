"""The entries of conntrack while there is room, for a module with the fixture `dataplane`."""

import contextlib
import re
import socket

import pytest
from releases import LAST_RELEASE
from releases.installation import Installation

from keepalive_py.lab.waiting import equal, eventually
from keepalive_py.system.signals import UPGRADE_SIGNALS
from lab.chain import CHECK, LOCAL, PORT, SERVERS, VIP, Chain, ask, service

__all__ = [
    "chain",
    "test_closed_checks_leave_within_seconds_unless_they_hold_a_port_of_a_local_address",
    "test_a_closed_connection_keeps_its_entry_for_a_minute_and_a_half_closed_one_as_on_the_host",
    "test_a_connection_keeps_the_port_of_its_client_if_that_is_free",
    "test_a_new_kind_of_service_leaves_open_flows_their_timeouts",
    "test_an_upgrade_keeps_connections_and_their_timeouts",
]
ONE = {"a": 1}
TCP_AND_UDP = (service(weights=ONE), service(weights=ONE, protocol="UDP"))


@pytest.fixture
def chain(tmp_path, dataplane):
    with contextlib.closing(Chain(tmp_path, dataplane)) as made:
        yield made


def local_port(connection):
    return int(ask(connection)[2])


def entry_of(chain, port, protocol="tcp", version=4):
    """Return the state and the seconds left of the connection with this local port."""
    command = ["conntrack", "-L", "-f", f"ipv{version}", "-p", protocol, "--reply-port-dst", str(port)]
    words = chain.node.output([*command, "--orig-dst", VIP[version]]).split()  # a check may have the port
    return (words[3], int(words[2])) if words else ("", 0)


@pytest.mark.release(suite="kernel")  # CI has this with nftables
@pytest.mark.parametrize("protocol", ["TCP", "UDP"])
def test_a_connection_keeps_the_port_of_its_client_if_that_is_free(chain, protocol):
    chain.run(*TCP_AND_UDP)
    first = chain.connect(protocol=protocol)
    port = first.getsockname()[1]
    assert local_port(first) == port
    (neighbour,) = chain.add_clients(4, [9])
    assert local_port(chain.connect(protocol=protocol, source=(neighbour, port))) != port


@pytest.mark.parametrize("version", [4, 6])
def test_a_closed_connection_keeps_its_entry_for_a_minute_and_a_half_closed_one_as_on_the_host(
    chain, version
):
    def state_of(port):
        return entry_of(chain, port, version=version)[0]

    chain.run(service(version, weights=ONE))
    closed = chain.connect(VIP[version])
    half_closed = chain.connect(VIP[version])
    closed_port = local_port(closed)
    half_closed_port = local_port(half_closed)
    assert entry_of(chain, closed_port, version=version)[1] > 431_000

    closed.shutdown(socket.SHUT_WR)
    assert closed.recv(1) == b""
    equal(lambda: state_of(closed_port), "TIME_WAIT", within=20, what="the close")
    assert 40 < entry_of(chain, closed_port, version=version)[1] <= 62

    drop = "type filter hook output priority 0; tcp sport 7000 drop;"
    chain.server.output(["nft", f"table inet own {{ chain silent {{ {drop} }}; }}"])
    half_closed.shutdown(socket.SHUT_WR)
    eventually(lambda: state_of(half_closed_port) != "ESTABLISHED", within=20, what="the FIN")
    assert entry_of(chain, half_closed_port, version=version)[1] > 20
    assert chain.node.output(["sysctl", "-n", "net.netfilter.nf_conntrack_tcp_timeout_time_wait"]) == "120\n"


def test_closed_checks_leave_within_seconds_unless_they_hold_a_port_of_a_local_address(chain):
    def checks(version, server):
        """Return the state and the seconds left of each, by its source."""
        selection = ["-f", f"ipv{version}", "-p", "tcp", "-d", SERVERS[server][version], "--dport", str(PORT)]
        listing = chain.node.output(["conntrack", "-L", *selection])
        rows = re.findall(r"(\d+) (\w+) src=(\S+) dst=\S+ sport=(\d+)", listing)
        return {(address, port): (state, int(seconds)) for seconds, state, address, port in rows}

    def seconds_left(version, server):
        """Wait for new checks: in a slow start, the first ones come before the rules."""
        earlier = checks(version, server)

        def of_closed():
            later = (entry for source, entry in checks(version, server).items() if source not in earlier)
            return [seconds for state, seconds in later if state == "TIME_WAIT"]

        return eventually(of_closed, within=20, what="checks")

    chain.node.add_addresses("lo", LOCAL[4])
    chain.run(
        service(4, weights=ONE, each=CHECK),
        service(6, weights=ONE, each=CHECK),
        service(4, 81, "check_from_local_address", weights={"b": 1}, each=CHECK),
    )
    assert max(seconds_left(4, "a")) <= 2
    assert max(seconds_left(6, "a")) <= 2
    assert min(seconds_left(4, "b")) > 60
    client = chain.connect()
    port = local_port(client)
    client.close()
    equal(lambda: entry_of(chain, port)[0], "TIME_WAIT", within=20, what="the end of a client")
    assert entry_of(chain, port)[1] > 30
    saved = chain.node.output(["nft", "list", "table", "inet", "keepalive_py_timeouts"])
    chain.server.output(["nft", "-f", "-"], stdin=saved)  # a saved ruleset with these rules loads


@pytest.mark.release(suite="kernel")  # CI has this with nftables
def test_a_new_kind_of_service_leaves_open_flows_their_timeouts(chain):
    chain.run(service(weights=ONE, protocol="UDP"))
    flow = chain.connect(protocol="UDP")
    ask(flow)
    chain.run(*TCP_AND_UDP, service(6, weights=ONE))
    assert entry_of(chain, local_port(flow), "udp")[1] > 200


def test_an_upgrade_keeps_connections_and_their_timeouts(chain, tmp_path):

    def rules():
        """Read the text, because nft 1.0.6 can cut its JSON short at an owned table."""
        ruleset = chain.node.output(["nft", "list", "ruleset"])
        digests = [
            (name, comment)
            for name, body in re.findall(r"(?ms)^\tchain (\S+) \{$(.*?)^\t\}", ruleset)
            for comment in re.findall(r'(?m) comment "([^"]*)"$', body)
        ]
        timeouts = re.findall(r"(?m)^\tct timeout (\S+) \{", ruleset)
        assert digests
        assert timeouts
        return sorted(digests), sorted(timeouts)

    installation = Installation(tmp_path / "installation", LAST_RELEASE)
    chain.daemon.program = str(installation.bin / "keepalive-py")
    chain.run(*TCP_AND_UDP, service(6, weights=ONE))
    flow = chain.connect(protocol="UDP")
    connections = [flow, *(chain.connect(VIP[version]) for version in (4, 6) for _ in range(10))]
    ports = [local_port(connection) for connection in connections]

    installation.upgrade()
    chain.daemon._call_and_wait(lambda: chain.daemon.send(UPGRADE_SIGNALS[0]), "Startup complete")
    assert [local_port(connection) for connection in connections] == ports
    assert entry_of(chain, ports[0], "udp")[1] > 200
    assert ask(chain.connect())[0] == "a"
    assert chain.problems() == {}

    upgraded = rules()
    chain.daemon.stop()
    chain.run(*TCP_AND_UDP, service(6, weights=ONE))
    assert upgraded == rules(), "the rules and timeouts are those of a fresh start"

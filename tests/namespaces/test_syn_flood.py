"""More half-open handshakes than the SYN proxy remembers."""

import contextlib

import pytest
from lab.chain import SERVERS, VIP, Chain, ask, service
from lab.transfers import open_halfway, reset

from keepalive_py.dataplane.session_rules.syn_proxy import MAX_WAITING

pytestmark = pytest.mark.release  # measures how soon something happens


def test_clients_are_served_also_by_an_address_that_is_only_routed_to_the_node(tmp_path):
    with contextlib.closing(Chain(tmp_path, "nftables")) as chain:
        chain.node.ip(f"addr del {VIP[4]}/32 dev lo")
        chain.run(service(4, 80, "syn_proxy"))
        open_halfway(chain, MAX_WAITING + 20_000, VIP[4], 80)
        assert VIP[4] in chain.node.output(["nft", "list set inet keepalive_py_syn_proxy overflowed_tcp4"])
        for _ in range(10):
            open_halfway(chain, 200, VIP[4], 80)
            assert ask(chain.connect())[0] in SERVERS


def test_the_reset_of_a_server_reaches_the_client_and_the_rules_can_be_saved(tmp_path):
    with contextlib.closing(Chain(tmp_path, "nftables")) as chain:
        chain.run("global_defs {\n syn_proxy_rate 0\n}\n", service(4, 80, "syn_proxy", to_port=9))
        listener = chain.open(chain.server, 4)
        listener.bind(("", 9))
        listener.listen()
        client, (server, _) = chain.connect(), listener.accept()
        server.send(b"x")
        assert client.recv(1) == b"x"
        reset(server)
        with pytest.raises(ConnectionResetError):
            client.recv(1)
        saved = chain.node.output(["nft", "list ruleset"])
        chain.node.output(["nft", "-f", "-"], stdin="flush ruleset\n" + saved)


def test_below_that_number_an_ack_without_a_session_gets_a_reset(tmp_path):
    with contextlib.closing(Chain(tmp_path, "nftables")) as chain:
        chain.run("global_defs {\n syn_proxy_rate 0\n}\n", service(4, 80, "syn_proxy"))
        connection = chain.connect()
        ask(connection)
        chain.node.output(["conntrack", "--flush"])
        with pytest.raises(ConnectionResetError):
            ask(connection)

"""Which servers of a rendered configuration count as registered."""

import json

from strategies import loaded

from keepalive_py.pools.registered import RegisteredServers

POOLS = {"shop": json.dumps([{"address": address, "port": 8080} for address in ("10.0.0.1", "10.0.0.2")])}


def test_a_static_server_stays_static_when_its_address_registers_with_another_port():
    servers = "".join(
        f"real_server {each} {{\n}}\n" for each in ("10.0.0.1 22", "10.0.0.1 8080", "10.0.0.2 443")
    )
    (service,) = loaded(
        f"virtual_server 192.0.2.1 80 {{\nprotocol TCP\nlb_kind NAT\n{servers}}}\n"
    ).config.virtual_servers
    marked = RegisteredServers(POOLS, ["ssh: [10.0.0.1:22, 10.0.0.20:22]"]).mark(service)
    assert [bool(server.source) for server in marked.real_servers] == [False, True, True]

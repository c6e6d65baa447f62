"""Limits behind the SYN proxy. tests/namespaces runs this case with nftables, tests/kernel with IPVS.

It needs root, because a new kernel refuses the proxy's rules in a user namespace.
"""

import contextlib

import pytest

from keepalive_py.dataplane.limits.rules import COUNTERS, CROWDED
from keepalive_py.lab.waiting import eventually
from lab.access_cases import DENY, attempt, group
from lab.chain import CLIENT, VIP, ask, service
from lab.limit_cases import PATIENCE, SILENCE, dropped, has_service_in, send_syns


def test_the_syn_proxy_and_access_lists_come_before_the_limits(chain):
    (denied,) = chain.add_clients(4, [16])
    limits = "max_connections 3", "max_connection_rate 1"
    chain.run(
        "global_defs {\nsyn_proxy_rate 0\n}\n",
        group("deny", denied),
        service(4, 80, "name proxied", "syn_proxy", *limits),
        service(4, 81, "name guarded", DENY, *limits),
    )
    send_syns(chain, 50, 80)
    for _ in range(50):
        attempt(chain, denied, VIP[4], 81).close()

    held = [chain.connect(VIP[4], port) for port in (80, 81) for _ in range(3)]
    assert all(map(ask, held))
    beyond = chain.connect()  # the proxy answers it
    eventually(lambda: dropped(chain, "proxied", "max_connections") == 1, within=PATIENCE, what="the drop")
    assert dropped(chain, "proxied", "max_connection_rate") == 0
    assert dropped(chain, "guarded", "max_connection_rate") == 0
    beyond.settimeout(SILENCE)
    with contextlib.suppress(OSError):
        assert not ask(beyond)


@pytest.mark.release(suite="kernel")  # CI has this with nftables
def test_unproven_syns_do_not_displace_clients(chain):
    """The flood stays below `syn_proxy_rate`."""
    chain.run(
        service(4, 80, "syn_proxy", "max_connections 20"),
        service(4, 81, "syn_proxy", "max_connection_rate 20"),
    )
    for port in (80, 81):
        send_syns(chain, 100, port)
        assert all(map(ask, [chain.connect(VIP[4], port) for _ in range(15)]))
    assert not any(has_service_in(chain.node, name) for name in COUNTERS.values())

    served = 0
    for _ in range(8):
        with contextlib.suppress(OSError):
            client = chain.connect()
            client.settimeout(PATIENCE if served < 5 else SILENCE)
            served += bool(ask(client))
    assert served == 5


@pytest.mark.release(suite="kernel")  # CI has this with nftables
def test_clients_beyond_the_limit_get_in_when_the_peak_is_over(chain):
    """With a cookie they would have no second attempt."""
    chain.run(service(4, 80, "name proxied", "syn_proxy", "max_connections 4"))
    peak = [chain.connect() for _ in range(4)]
    assert all(map(ask, peak))
    waiting = [attempt(chain, CLIENT[4], VIP[4], 80)]
    eventually(lambda: has_service_in(chain.node, CROWDED), within=PATIENCE, what="the count")
    waiting += [attempt(chain, CLIENT[4], VIP[4], 80) for _ in range(2)]
    eventually(lambda: dropped(chain, "proxied", "max_connections") >= 3, within=PATIENCE, what="the drops")

    for connection in peak:
        connection.close()

    for connection in waiting:
        connection.settimeout(PATIENCE)
        assert ask(connection)

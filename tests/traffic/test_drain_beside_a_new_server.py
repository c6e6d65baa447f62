"""A drain right after a reload must not leave the clients to a new server that is dead."""

import pytest
from lab.chain import SERVERS, service

from keepalive_py.client.api import RequestRejected
from keepalive_py.client.blocking import Client

OLD, NEW, *_ = SERVERS


def add_server(chain, delay_before_retry):
    check = f"TCP_CHECK {{\nretry 1\ndelay_before_retry {delay_before_retry}\n}}"
    for weights in ({OLD: 1}, {OLD: 1, NEW: 1}):
        chain.run(service(4, 80, "delay_loop 3600", weights=weights, method="NAT", each=check))


def drain_old_server(chain):
    Client(str(chain.daemon.control)).post("/v1/overrides", action="drain", server=SERVERS[OLD][4])


@pytest.mark.parametrize("delay_before_retry", [2, 3600], ids=["found dead", "still unknown"])
def test_a_dead_one_is_no_replacement(chain, delay_before_retry):
    chain.stop_server(NEW)
    add_server(chain, delay_before_retry)
    with pytest.raises(RequestRejected, match="would be left"):
        drain_old_server(chain)
    assert chain.shares(4) == {OLD: 4}


def test_one_that_passes_its_retry_is_a_replacement(chain):
    chain.stop_server(NEW)
    add_server(chain, 6)
    chain.start_server(NEW)
    drain_old_server(chain)
    assert chain.shares(4) == {NEW: 4}

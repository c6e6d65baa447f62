"""A hashing scheduler of IPVS, while a failed server stays in the table with weight 0."""

import contextlib

import pytest
from lab.chain import SERVERS, VIP, Chain, ask, both, service

from keepalive_py.lab.waiting import eventually

CLIENTS = range(16, 32)


@pytest.mark.parametrize("scheduler", ["sh", "mh"])
def test_no_client_is_refused(tmp_path, scheduler):
    failed = next(iter(SERVERS))
    check = "TCP_CHECK {\nwarmup 0\nretry 0\n}"
    with contextlib.closing(Chain(tmp_path, "ipvs")) as chain:
        chain.add_clients(4, CLIENTS)
        chain.stop_server(failed)
        chain.run(service(4, 80, "inhibit_on_failure", method="NAT", scheduler=scheduler, each=check))
        eventually(lambda: "Masq    0" in chain.node.output(["ipvsadm", "-Ln"]), within=60, what="weight 0")
        for number in CLIENTS:
            client = chain.open(chain.client, 4)
            client.bind((both(f"10.1.0.{number}")[4], 0))
            client.connect((VIP[4], 80))
            assert ask(client)[0] != failed

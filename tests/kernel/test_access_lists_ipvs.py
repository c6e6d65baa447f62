"""Access lists with IPVS."""

import pytest
from lab.access_cases import *  # noqa: F403
from lab.access_cases import ALLOW, NUMBERS, attempt, group
from lab.chain import VIP, Chain, service

from keepalive_py.lab.waiting import eventually


@pytest.fixture
def chain(tmp_path):
    built = Chain(tmp_path, "ipvs")
    yield built
    built.close()


@pytest.mark.parametrize("method", ["DR", "TUN"])
def test_barred_clients_are_not_scheduled(chain, method):
    clients = chain.add_clients(4, NUMBERS)
    chain.run(group("allow", clients[-1]), service(4, 80, ALLOW, method=method, to_port=80))
    for client in clients:
        attempt(chain, client, VIP[4], 80)

    def scheduled():
        rows = chain.node.output(["ipvsadm", "-Lnc"]).splitlines()[2:]
        return {row.split()[3].partition(":")[0] for row in rows}

    assert eventually(scheduled, within=20, what="a connection") == {clients[-1]}

"""A drain hands the addresses to a keepalived, and is refused without one."""

import contextlib

import pytest
from lab.daemons import Keepalived, PreloadedKeepalivePy
from lab.vrrp_pair import Pair
from lab.vrrp_scenarios import instance

from keepalive_py.client.api import RequestRejected
from keepalive_py.client.blocking import Client


@pytest.mark.parametrize("options", ["", "version 3\nnopreempt"], ids=["defaults", "version 3, nopreempt"])
def test_keepalived_accepts_the_offer(options, tmp_path):
    def keepalived(namespace, home):
        return Keepalived(namespace, home, options=("-G",))

    with contextlib.closing(Pair(tmp_path, PreloadedKeepalivePy, keepalived)) as pair:
        pair.a.configure(instance(options)(150))
        pair.b.configure(instance(options)(100))
        pair.a.daemon.start()
        pair.wait("MASTER", "")
        client = Client(str(pair.a.daemon.control))
        with pytest.raises(RequestRejected, match="no other node has taken over"):
            client.post("/v1/overrides", action="drain", node=True)
        assert not any("FAULT" in line for line in pair.a.fifo_lines())
        pair.b.daemon.start()
        pair.wait("MASTER", "BACKUP")
        client.post("/v1/overrides", action="drain", node=True)
        pair.wait("FAULT", "MASTER")

"""What `status` says about a node whose adverts or notify scripts do not work."""

from contextlib import closing

import pytest
from lab.daemons import KeepalivePy
from lab.vrrp_pair import Pair
from lab.vrrp_scenarios import instance

from keepalive_py.client.blocking import Client
from keepalive_py.lab.waiting import eventually


@pytest.fixture
def pair(tmp_path):
    with closing(Pair(tmp_path, KeepalivePy, KeepalivePy)) as made:
        yield made


def wait_for_problems(node, *kinds):
    def found():
        return {each["kind"] for each in Client(str(node.daemon.control), 60).get("/v1/status")["problems"]}

    eventually(lambda: found() == set(kinds), within=60, what=lambda: f"{kinds}, not {found()}", every=0.5)


def test_each_cause_is_named_until_it_ends(pair):
    a, b = pair.a, pair.b
    a.configure(instance('notify_master "/usr/bin/test -e DIRECTORY/cloud"\nnotify_retry 0.5')(150))
    a.daemon.start_and_wait()
    wait_for_problems(a, "vrrp_notify_failed")
    (a.directory / "cloud").touch()
    wait_for_problems(a)

    chain = "add table ip t; add chain ip t out { type filter hook output priority 0; policy drop; }"
    a.space.output(["nft", chain])
    wait_for_problems(a, "vrrp_advert_not_sent")
    a.space.output(["nft", "delete table ip t"])
    wait_for_problems(a)

    b.configure(instance(addresses="10.0.0.200/24")(100))
    b.daemon.start_and_wait()
    wait_for_problems(b, "vrrp_foreign_router")
    b.configure(instance()(100))
    b.daemon.reload_and_wait()
    wait_for_problems(b)

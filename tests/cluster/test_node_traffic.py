"""Two nodes lead clients to themselves by VRRP, or by VRRP and BGP. The soak test has BGP alone."""

import subprocess
from pathlib import Path

import pytest
from lab.cluster_nodes import cluster_block
from lab.daemons import PreloadedKeepalivePy
from lab.etcd import Etcd
from lab.vrrp_pair import Pair

from keepalive_py.lab.waiting import equal, eventually

BY_BGP, BY_VRRP = "192.0.2.10", "10.0.0.100"
BGP = """bgp_announcer {
    prefix 192.0.2.0/24
    state_directory DIRECTORY/announcer
    announce_after 0
    hold_down 0
    damping_half_life 0
    drain_time 0.5
}
"""
VRRP = f"""vrrp_instance web {{
    interface eth0
    version 3
    advert_int 0.2
    virtual_router_id 17
    priority PRIORITY
    virtual_ipaddress {{
        {BY_VRRP}/24
    }}
}}
"""
WAYS = {"VRRP": {BY_VRRP: VRRP}, "both": {BY_BGP: BGP, BY_VRRP: VRRP}}
SERVICE = (
    "virtual_server %s 80 {\nlvs_method NAT\nlvs_sched rr\nprotocol TCP\nreal_server 10.0.0.9 80 {\n}\n}\n"
)
LIMIT = 60.0  # s


class Nodes:
    """`a` is preferred as VRRP master."""

    def __init__(self, pair, addresses):
        self.pair, self.a, self.b, self.addresses = pair, pair.a, pair.b, set(addresses)

    def ctl(self, node, *words):
        program = Path(node.daemon.program).with_name("keepalive-ctl")
        command = [program, *words, "--control", node.daemon.control]
        return subprocess.run(command, capture_output=True, text=True, timeout=LIMIT, check=False)

    def held(self, node):
        """Return the addresses that are on the interface of the routing daemon, or on that of VRRP."""
        places = {f"{BY_BGP}/32 kavip", f"{BY_VRRP}/24 eth0"}
        return {place.partition("/")[0] for place in places.intersection(node.addresses())}

    def wait(self, a, b):
        equal(lambda: (self.held(self.a), self.held(self.b)), (a, b), within=LIMIT, what=self.pair.describe)

    def wait_normal(self):
        self.wait(self.addresses, self.addresses - {BY_VRRP})

    def wait_may_stop(self, node, status):
        def result():
            done = self.ctl(node, "cluster", "may-stop")
            return done.returncode == status and done

        return eventually(result, within=LIMIT, what=self.pair.describe)


@pytest.fixture(scope="module", params=WAYS)
def started(request, tmp_path_factory):
    def daemon(space, directory):
        options = ("-G", "--dataplane", "nftables", "--state-directory", str(directory / "state"))
        return PreloadedKeepalivePy(space, directory, options=options)

    directory, blocks = tmp_path_factory.mktemp("nodes"), WAYS[request.param]
    pair, etcd = Pair(directory, daemon, daemon), Etcd(directory)
    pair.switch.ip("address add 10.0.0.254/24 dev switch")
    etcd.urls = ["http://10.0.0.254:2379"]
    try:
        pair.switch.call(etcd.start)
        pair.switch.call(etcd.wait_ready)
        for node, priority in ((pair.a, "150"), (pair.b, "100")):
            node.space.sysctl("net.ipv4.ip_forward", 1)
            node.space.ip(*(f"link add {name} up type bridge" for name in ("kavip", "kadrain", "kahold")))
            text = "".join(block + SERVICE % address for address, block in blocks.items())
            node.configure(text.replace("PRIORITY", priority) + cluster_block(etcd, node.name))
            node.daemon.start_and_wait()
        yield Nodes(pair, blocks)
    finally:
        pair.close()
        etcd.stop()


@pytest.fixture
def two(started):
    started.wait_normal()
    return started


def test_status(two):
    text = two.ctl(two.a, "status").stdout
    assert ("announcer  1 announced" in text) == (BY_BGP in two.addresses)
    assert ("vrrp       1 master" in text) == (BY_VRRP in two.addresses)
    assert two.a.daemon.status()["problems"] == two.b.daemon.status()["problems"] == []


def test_a_drain_waits_is_shown_and_keeps_the_other_node(two):
    two.wait_may_stop(two.a, 0)
    done = two.ctl(two.a, "drain", "--node", "--wait", "60s", "--reason", "new kernel")
    assert (done.returncode, two.held(two.a)) == (0, set()), done.stderr
    two.wait(set(), two.addresses)
    text = two.ctl(two.a, "status").stdout
    assert "override   the node: drained" in text
    assert "new kernel" in text
    assert two.a.daemon.status()["problems"] == []
    assert two.ctl(two.b, "cluster", "may-stop").returncode == 1
    assert two.ctl(two.b, "drain", "--node", "--lock-timeout", "0").returncode == 1
    assert two.ctl(two.a, "undrain", "--node", "--reason", "new kernel").returncode == 0


def test_a_node_without_forwarding_hands_over_and_the_last_one_may_not_leave(two):
    two.a.space.sysctl("net.ipv4.ip_forward", 0)
    equal(lambda: two.held(two.a), set(), within=5, what=two.pair.describe)
    two.wait(set(), two.addresses)
    assert "remedy: sysctl -w net.ipv4.ip_forward=1" in two.ctl(two.a, "status").stdout
    assert "by no other node" in two.wait_may_stop(two.b, 1).stderr
    two.a.space.sysctl("net.ipv4.ip_forward", 1)
    two.wait_normal()
    two.wait_may_stop(two.b, 0)

"""Two nodes with VRRP, of which one or both cannot forward."""

import contextlib
import socket
import time

import pytest
from lab.chain import POOLS, VIP, ask, service

from keepalive_py.client.api import RequestRejected
from keepalive_py.client.blocking import Client
from keepalive_py.lab.daemons import KeepalivePy
from keepalive_py.lab.host import Host
from keepalive_py.lab.waiting import eventually

ADDRESS, SECOND = "10.0.0.100", "10.0.0.101"
NAT = service(method="NAT", head=f"{ADDRESS} 80")
LOCAL = "virtual_server 10.0.0.101 80 {\nprotocol TCP\nreal_server 127.0.0.1 81 {\n}\n}\n"
OFFERS = 3.0  # s in which an unfit master makes several


class Pair:
    def __init__(self, directory, stack):
        self.directory, self.stack = directory, stack
        self.a, self.b = self.hosts = [stack.enter_context(contextlib.closing(Host(name))) for name in "ab"]
        self.a.connect("eth0", self.b, "eth0")
        self.daemons = {}
        for number, host in enumerate(self.hosts, 1):
            host.add_addresses("eth0", f"10.0.0.{number}/24")
            host.route("10.4.0.0/24", "10.0.0.254")
            host.sysctl("net.ipv4.ip_forward", 0)

    def start(self, services=NAT, addresses=ADDRESS, options=""):
        for host, priority in ((self.a, 101), (self.b, 100)):
            home = self.directory / host.name
            home.mkdir()
            (home / "weight").write_text("0")
            daemon = self.daemons[host] = KeepalivePy(host, home, options=("-G", "--dataplane", "nftables"))
            daemon.config.write_text(
                f"track_file weight {{\nfile {home}/weight\n}}\n"
                f"vrrp_instance v {{\ninterface eth0\nvirtual_router_id 7\nversion 3\nadvert_int 0.3\n"
                f"{options}\n"
                f"priority {priority}\ntrack_file {{\nweight\n}}\nvirtual_ipaddress {{\n{addresses}\n}}\n}}\n"
                + services
            )
            daemon.start_and_wait()
            self.stack.callback(daemon.stop)
            self.wait_master(self.a)

    def masters(self):
        return [host for host in self.hosts if ADDRESS in host.addresses("eth0")]

    def wait_master(self, host):
        eventually(lambda: self.masters() == [host], within=30, what=self.daemons[self.a].tail, every=0.05)

    def changes(self, host):
        return [line for line in self.daemons[host].lines() if "Entering" in line]

    def problems(self, host):
        return {each["kind"] for each in self.daemons[host].status()["problems"]}

    def stays(self, host):
        end = time.monotonic() + OFFERS
        while time.monotonic() < end:
            assert host in self.masters()
            time.sleep(0.1)
        self.wait_master(host)


@pytest.fixture
def pair(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Pair(tmp_path, stack)


def test_unfit_nodes_keep_their_order_and_give_way_to_a_fit_one(pair):
    pair.stack.enter_context(pair.a.call(socket.create_server, ("", 22)))
    pair.start()
    pair.stays(pair.a)
    assert pair.problems(pair.a) == pair.problems(pair.b) == {"forwarding_off", "vrrp_unfit"}
    (pair.directory / "a/weight").write_text("-2")
    pair.wait_master(pair.b)
    pair.a.sysctl("net.ipv4.ip_forward", 1)
    pair.wait_master(pair.a)
    pair.stays(pair.a)
    assert pair.problems(pair.a) == {"vrrp_tracker_failed"}  # the file


def test_a_fit_partner_takes_over_in_spite_of_nopreempt(pair):
    for host in pair.hosts:
        host.sysctl("net.ipv4.ip_forward", 1)
    pair.start(options="nopreempt")
    pair.a.sysctl("net.ipv4.ip_forward", 0)
    pair.wait_master(pair.b)


@pytest.mark.release(but=["another address"])  # CI has other cases
@pytest.mark.parametrize(
    ("services", "addresses", "program"),
    [
        (NAT + LOCAL, f"{ADDRESS}\n{SECOND}", None),
        (service(method="NAT", head=f"{SECOND} 80"), f"{ADDRESS}\n{SECOND} no_track", None),
        (NAT, ADDRESS, 443),
    ],
    ids=["another address", "no_track", "a program"],
)
def test_one_service_does_not_move_what_works(pair, services, addresses, program):
    pair.b.sysctl("net.ipv4.ip_forward", 1)
    if program:
        pair.stack.enter_context(pair.a.call(socket.create_server, ("", program)))
    pair.start(services, addresses)
    pair.stays(pair.a)
    assert "vrrp_unfit" not in pair.problems(pair.a)


def test_fullnat_needs_forwarding_only_on_its_interfaces(chain):
    chain.node.sysctl("net.ipv4.ip_forward", 0)
    for name in ("up", "down"):
        chain.node.sysctl(f"net.ipv4.conf.{name}.forwarding", 1)
    for _ in ("start", "reload"):
        chain.run(service())
        assert ask(chain.connect(VIP[4]))[1] in POOLS
        assert chain.problems() == {}


def test_a_partner_that_cannot_forward_is_no_successor_whatever_its_priority(pair):
    pair.b.sysctl("net.ipv4.ip_forward", 1)
    pair.a.sysctl("net.ipv4.ip_forward", 1)
    pair.start()
    pair.a.sysctl("net.ipv4.ip_forward", 0)
    pair.wait_master(pair.b)
    client = Client(str(pair.daemons[pair.b].control))
    # A thread writes the log, so the line can come after the address.
    eventually(
        lambda: pair.changes(pair.b)[-1:] == ["(v) Entering MASTER STATE"],
        within=30,
        what=pair.daemons[pair.b].tail,
    )
    before = pair.changes(pair.b)
    with pytest.raises(RequestRejected, match="no other node has taken over"):
        client.post("/v1/overrides", action="drain", node=True)
    assert pair.changes(pair.b) == before
    assert pair.masters() == [pair.b]

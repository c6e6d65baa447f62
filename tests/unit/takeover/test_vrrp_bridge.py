"""Addresses and advertisements while no program is master. The kernel and the packet socket are in memory."""

import queue
import select
import socket
from ipaddress import ip_address
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from takeover_rig import INSTANCE, Clock, load_config

from keepalive_py.cli.takeover import programs, vrrp_bridge
from keepalive_py.cli.takeover.vrrp_bridge import MARGIN, VrrpBridge, read_frame
from keepalive_py.errors import KeepaliveError
from keepalive_py.wire import vrrp

LOOPBACK, ETH0 = 1, 2
VIP = ip_address("192.0.2.1")


def frame(router=7, priority=100):
    advert = vrrp.Advert(version=2, virtual_router_id=router, priority=priority, interval=1, addresses=(VIP,))
    return bytes(12) + b"\x08\x00" + b"\x45" + bytes(19) + vrrp.encode(advert)


class Host:
    """Takes the place of rtnetlink, and of the packet socket. Waiting for a frame moves the clock."""

    def __init__(self):
        self.clock = Clock()
        self.placed = {(VIP, ETH0)}
        self.frames = []
        self.sent = queue.Queue()
        self.offers = []
        self._timeout = 0.0

    def links(self):
        return {name: SimpleNamespace(name=name, ifindex=index) for name, index in (("lo", 1), ("eth0", 2))}

    def addresses(self):
        return [SimpleNamespace(address=address, ifindex=index, length=24) for address, index in self.placed]

    def change_addresses(self, changes):
        for change in changes:
            apply = self.placed.discard if change.mark is None else self.placed.add
            apply((change.address, change.ifindex))

    def close(self):
        pass

    def settimeout(self, seconds):
        self._timeout = seconds

    def recvfrom(self, _size):
        if not self.frames:
            self.clock.sleep(self._timeout)
            raise TimeoutError
        content, direction = self.frames.pop(0)
        return content, ("eth0", 0, direction)

    def sendto(self, content, address):
        self.sent.put((content, address[0]))

    def offer_master(self, name):
        self.offers.append(name)
        return SimpleNamespace(close=lambda: self.offers.remove(name))


@pytest.fixture
def host(monkeypatch):
    host = Host()
    replacements = {
        "Rtnetlink": lambda: host,
        "open_socket": lambda: host,
        "offer_master": host.offer_master,
        "time": host.clock,
        "select": SimpleNamespace(select=lambda *_: ([], [], [])),
    }
    for name, value in replacements.items():
        monkeypatch.setattr(vrrp_bridge, name, value)
    return host


@pytest.fixture
def instances(tmp_path):
    return list(load_config(tmp_path, INSTANCE).vrrp_instances.values())


@pytest.mark.parametrize(
    ("interfaces", "named", "is_master"), [([ETH0], [], True), ([LOOPBACK], [], False), ([], ["web"], True)]
)
def test_a_master_has_its_address_on_a_real_interface_or_is_named(
    host, instances, interfaces, named, is_master
):
    host.placed = {(VIP, index) for index in interfaces}
    assert VrrpBridge(instances, named).masters == ({("eth0", 4, 7): "web"} if is_master else {})


@pytest.mark.slow
def test_the_address_and_the_adverts_stay_until_the_new_program_is_master(host, instances):
    bridge = VrrpBridge(instances)
    host.frames = [(frame(), socket.PACKET_OUTGOING)]
    bridge.learn()
    with bridge:
        assert (host.placed, host.offers) == ({(VIP, ETH0), (VIP, LOOPBACK)}, ["web"])
        assert host.sent.get(timeout=30) == (frame(), "eth0")
        host.clock.sleep(0.5)
        assert host.sent.get(timeout=30) == (frame(), "eth0")
        began = host.clock.now
        with pytest.raises(KeepaliveError, match="did not become master of web"):
            bridge.wait_replaced()
        assert host.clock.now - began == 4 + 10 * MARGIN
        host.frames = [(frame(priority=90), socket.PACKET_OUTGOING)]
        bridge.wait_replaced()
    assert (host.placed, host.offers) == ({(VIP, ETH0)}, [])


def test_an_address_that_was_on_loopback_before_stays_there(host, instances):
    host.placed.add((VIP, LOOPBACK))
    with VrrpBridge(instances):
        pass
    assert (VIP, LOOPBACK) in host.placed


def test_only_an_own_advert_of_the_instance_is_learned(host, instances):
    host.frames = [
        (frame(), socket.PACKET_MULTICAST),
        (frame(router=8), socket.PACKET_OUTGOING),
        (frame(priority=0), socket.PACKET_OUTGOING),
        (frame()[:36], socket.PACKET_OUTGOING),
    ]
    began = host.clock.now
    with pytest.raises(KeepaliveError, match="no advertisements of web"):
        VrrpBridge(instances).learn()
    assert host.clock.now - began == 1 + MARGIN


@pytest.mark.parametrize(
    ("placed", "seconds"), [({(VIP, ETH0)}, 0), (set(), 4 + MARGIN), ({(VIP, 3)}, 4 + MARGIN)]
)
def test_an_undo_puts_the_address_back_and_waits_for_the_election(host, instances, placed, seconds):
    bridge = VrrpBridge(instances)
    host.placed = set(placed)
    began = host.clock.now
    bridge.restore_addresses()
    bridge.wait_recovered()
    assert (host.placed, host.clock.now - began) == ({(VIP, ETH0)}, seconds)


def test_frames_of_both_families_are_read():
    advert = vrrp.Advert(
        version=3, virtual_router_id=9, priority=100, interval=50, addresses=(ip_address("fe80::1"),)
    )
    assert read_frame(bytes(12) + b"\x86\xdd" + bytes(40) + vrrp.encode(advert)) == (6, advert)
    with_options = frame()[:14] + b"\x46" + bytes(4) + frame()[15:]
    assert read_frame(with_options) == (4, read_frame(frame())[1])


@pytest.mark.parametrize(
    ("ethertype", "protocol_at", "protocol", "passes"),
    [
        (0x0800, 9, 112, True),
        (0x0800, 9, 6, False),
        (0x0800, 6, 112, False),
        (0x86DD, 6, 112, True),
        (0x86DD, 6, 58, False),
        (0x86DD, 9, 112, False),
        (0x0806, 9, 112, False),
        (0x0806, 6, 112, False),
    ],
)
def test_the_filter_of_the_socket_passes_only_vrrp(monkeypatch, ethertype, protocol_at, protocol, passes):
    """The kernel runs a filter on a Unix socket too, and that needs no privileges."""
    content = bytearray(bytes(12) + ethertype.to_bytes(2) + bytes(60))
    content[14 + protocol_at] = protocol
    sender, receiver = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    opener = Mock(return_value=receiver)
    monkeypatch.setattr(vrrp_bridge, "socket", SimpleNamespace(**vars(socket) | {"socket": opener}))
    with sender, vrrp_bridge.open_socket():
        sender.send(content)
        received = receiver.recv(100) if select.select([receiver], [], [], 0)[0] else b""
    assert received == (content if passes else b"")
    opener.assert_called_once_with(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))


def test_frames_that_wait_in_the_socket_are_discarded(host, instances, monkeypatch):
    sender, receiver = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    monkeypatch.setattr(vrrp_bridge, "open_socket", lambda: receiver)
    monkeypatch.setattr(vrrp_bridge, "select", select)
    with sender, receiver:
        for _ in range(2):
            sender.send(frame())
        VrrpBridge(instances).discard_received()
        assert select.select([receiver], [], [], 0)[0] == []


@pytest.mark.parametrize(("version", "interval", "pause"), [(2, 3, 1.5), (3, 300, 1.5), (3, 50, 0.25)])
def test_an_advert_is_repeated_twice_in_its_interval(host, instances, version, interval, pause):
    advert = vrrp.Advert(
        version=version, virtual_router_id=7, priority=100, interval=interval, addresses=(VIP,)
    )
    host.frames = [(frame()[:34] + vrrp.encode(advert), socket.PACKET_OUTGOING)]
    bridge = VrrpBridge(instances)
    bridge.learn()
    pauses = []

    def wait(seconds):
        pauses.append(seconds)
        host.clock.sleep(seconds / 2 if len(pauses) == 2 else seconds)  # one wait ends early

    bridge._is_closed = SimpleNamespace(is_set=lambda: len(pauses) == 4, wait=wait)
    bridge._repeat()
    assert (pauses, host.sent.qsize()) == ([pause, pause, pause / 2, pause], 3)


def test_the_waits_follow_the_slowest_master_of_either_family(host, tmp_path):
    slow = (
        INSTANCE.replace("web", "six")
        .replace("advert_int 1", "advert_int 3")
        .replace("192.0.2.1/24", "fd00::1/64")
    )
    bridge = VrrpBridge(load_config(tmp_path, slow + INSTANCE).vrrp_instances.values(), ["six"])
    assert bridge.masters == {("eth0", 6, 7): "six", ("eth0", 4, 7): "web"}
    began = host.clock.now
    with pytest.raises(KeepaliveError, match="no advertisements"):
        bridge.learn()
    bridge.wait_recovered()  # no address was gone
    assert host.clock.now - began == 5
    host.placed = set()
    bridge.restore_addresses()
    bridge.wait_recovered()
    assert host.clock.now - began == 5 + 14


@pytest.mark.parametrize("interface", [LOOPBACK, ETH0])
def test_the_new_master_has_ten_seconds_to_set_the_addresses(host, instances, monkeypatch, interface):
    monkeypatch.setattr(programs, "time", host.clock)
    bridge = VrrpBridge(instances)
    host.placed = {(VIP, interface)}
    if interface == ETH0:
        bridge.wait_replaced()
    else:
        with pytest.raises(KeepaliveError, match="the virtual addresses: not within 10 s"):
            bridge.wait_replaced()

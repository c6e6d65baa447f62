"""The interface side of VRRP, with the kernel of this machine."""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections.abc import Iterator
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path

import pytest
from lab.vrrp_host import Host, address, instance, parse

from keepalive_py.config.blocks.vrrp.addresses import AddressLine
from keepalive_py.config.blocks.vrrp.interface_lines import ExtraGratuitous, VirtualMac
from keepalive_py.config.blocks.vrrp.routes import RouteLine
from keepalive_py.config.blocks.vrrp.rules import RuleLine
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import load
from keepalive_py.daemon.reload.reload_checks import validate_reload
from keepalive_py.kernel.address_ownership import Ownership
from keepalive_py.net import Family
from keepalive_py.vrrp.actions import InstanceStateLost, LinkChanged
from keepalive_py.vrrp.process import VrrpProcess

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root")


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Host]:
    made = Host(tmp_path)
    yield made
    made.close()


def test_addresses_are_set_like_those_of_keepalived(host: Host) -> None:
    master = instance(
        "10.0.0.100/24", "10.0.0.101/24 brd + label eth0:1", "10.0.0.102 scope link", "2001:db8::100/64",
        "2001:db8::101", excluded_addresses=(address("10.0.1.1/24"),),
    )  # fmt: skip
    host.configure(master)
    assert host.addresses() == ["10.0.0.1/24"]

    host.do(host.interfaces.add_instance_state, master)

    entries = {entry["local"]: entry for entry in host.ip("address", "show", "dev", "eth0")[0]["addr_info"]}
    assert (
        entries["10.0.0.101"].items()
        >= {"broadcast": "10.0.0.255", "label": "eth0:1", "prefixlen": 24}.items()
    )
    assert entries["10.0.0.102"].items() >= {"scope": "link", "prefixlen": 32}.items()
    assert "broadcast" not in entries["10.0.0.100"]
    assert entries["10.0.1.1"]["prefixlen"] == 24
    assert (entries["2001:db8::101"]["preferred_life_time"], entries["2001:db8::101"]["nodad"]) == (0, True)
    assert entries["2001:db8::100"]["preferred_life_time"] == 2**32 - 1

    host.do(host.interfaces.remove_instance_state, master)
    assert host.addresses() == ["10.0.0.1/24"]


def test_a_thousand_addresses_leave_the_event_loop_free(host: Host) -> None:
    many = tuple(address(f"10.1.{number // 250}.{number % 250 + 1}/16") for number in range(1000))
    master = instance(excluded_addresses=many)
    host.configure(master)
    gaps: list[float] = []

    async def measure() -> None:
        host.interfaces.add_instance_state(master)
        before = time.monotonic()
        while len(host.interfaces.writer.addresses.owned) < 1000:
            await asyncio.sleep(0)
            gaps.append(time.monotonic() - before)
            before = time.monotonic()

    host.space.run(measure())
    assert len(host.addresses()) == 1001
    assert len(gaps) > 50  # each turn of the loop sets only a few


def become_master(host, master):
    host.interfaces.add_instance_state(master)
    host.interfaces.send_gratuitous(master, 5)


def test_gratuitous_frames_follow_the_addresses(host: Host) -> None:
    master = instance("10.0.0.100/24", "2001:db8::100/64", excluded_addresses=(address("10.0.0.101/24"),))
    host.configure(master)
    arp = "ffffffffffff0200000000010806000108000604000102000000000" + "1{0}ffffffffffff{0}"
    advertisement = (
        "33330000000102000000000186dd6000000000203aff20010db8000000000000000000000100ff020000000000000000000000000001"
        "8800f72c2000000020010db80000000000000000000001000201020000000001"
    )

    with host.captured() as frames:
        host.do(become_master, host, master)
        expected = {arp.format("0a000064"): 5, arp.format("0a000065"): 5, advertisement: 5}
        host.wait(lambda: expected.items() <= dict(frames).items())


def test_the_rate_of_gratuitous_frames_and_their_end(host: Host) -> None:
    master = instance("10.0.0.100/24", "10.0.0.101/24")
    host.configure(master, garp_intervals=(("", 30.0),))
    with host.captured() as frames:
        host.do(become_master, host, master)
        host.wait(lambda: any("0a000064" in frame for frame in frames))
        host.do(host.interfaces.remove_instance_state, master)
        assert not any("0a000065" in frame for frame in frames)
        assert not any(lane.queue for lane in host.interfaces.kernel.gratuitous._lanes.values())


def test_leftovers_of_a_crash_are_removed_and_foreign_addresses_stay(host: Host) -> None:
    old = instance("10.0.0.100/24", "10.0.0.101/24", "10.0.0.102/24")
    host.space.ip("addr add 10.0.0.102/24 dev eth0", "addr add 10.0.0.200/24 dev eth0")
    host.configure(old)
    host.do(host.interfaces.add_instance_state, old)
    host.space.run(host.interfaces.close(keep=True))  # the addresses stay, as after a crash

    host.new_process()
    host.configure(instance("10.0.0.100/24", "10.0.0.102/24"))  # .101 is not configured any more

    assert host.addresses() == ["10.0.0.1/24", "10.0.0.200/24"]


def test_a_new_process_continues_as_master(host: Host) -> None:
    master = instance("10.0.0.100/24", "10.0.0.101/24")
    other = instance("10.0.0.110/24", name="B")
    host.configure(master, other)
    host.do(host.interfaces.add_instance_state, master)
    host.do(host.interfaces.add_instance_state, other)
    host.space.run(host.interfaces.close(keep=True))

    host.new_process()
    with host.captured():
        host.configure(master, other, masters=("A",))
    assert host.addresses() == ["10.0.0.1/24", "10.0.0.100/24", "10.0.0.101/24"]
    host.do(host.interfaces.remove_instance_state, master)
    assert host.addresses() == ["10.0.0.1/24"]


@pytest.mark.parametrize("found", ["10.0.0.100/24", "10.0.0.100/32", "2001:db8::100/128"])
def test_a_backup_removes_a_virtual_address_that_it_finds(host, found):
    host.space.ip(f"addr add {found} dev eth0")
    host.configure(instance("10.0.0.100/24", "2001:db8::100/64"))
    assert host.addresses() == ["10.0.0.1/24"]
    host.space.ip(f"addr add {found} dev eth0")
    host.wait(lambda: host.addresses() == ["10.0.0.1/24"])


def test_addresses_of_the_host_itself_stay(host):
    host.space.ip(
        "addr add 10.0.0.7/24 dev eth0", "addr add 10.0.5.1/24 dev eth0", "addr add 10.0.0.100/32 dev lo"
    )
    before = host.addresses(), host.addresses("lo")
    backup = instance("10.0.0.1/32", "10.0.0.7/24", "10.0.0.100/32", source=ip_address("10.0.0.7"))
    host.configure(backup, static_addresses=(address("10.0.5.1/24 dev eth0"),))
    host.configure()
    assert (host.addresses(), host.addresses("lo")) == before


def test_a_foreign_route_or_rule_is_never_removed(host: Host) -> None:
    route, rule = "10.9.0.0/16 via 10.0.0.2 dev eth0", "from 10.0.0.100 table 100 priority 5"
    host.space.ip(f"route add {route}", f"rule add {rule}")
    host.configure(master := instance("10.0.0.100/24", routes=(route,), rules=(rule,)))
    host.do(host.interfaces.add_instance_state, master)
    host.do(host.interfaces.remove_instance_state, master)
    assert len(host.ip("route", "show", "10.9.0.0/16")) == len(host.ip("rule", "show", "pref", "5")) == 1


def test_a_deleted_address_ends_mastership(host: Host) -> None:
    master = instance("10.0.0.100/24", "10.0.0.101/24 no_track")
    host.configure(master)
    host.do(host.interfaces.add_instance_state, master)

    host.space.ip("addr del 10.0.0.101/24 dev eth0", "addr del 10.0.0.100/24 dev eth0")

    host.wait(host.lost)
    assert host.lost() == ["IP 10.0.0.100"]


def test_a_reload_changes_only_the_difference(host: Host) -> None:
    host.configure(old := instance("10.0.0.100/24", "10.0.0.101/24", "10.0.0.102/24"))
    host.do(host.interfaces.add_instance_state, old)

    host.configure(instance("10.0.0.100/24", "10.0.0.102/32", "10.0.0.103/24"))

    assert sorted(host.addresses()) == ["10.0.0.1/24", "10.0.0.100/24", "10.0.0.102/32", "10.0.0.103/24"]
    assert host.lost() == []


def test_an_address_of_two_masters_stays_until_the_last(host: Host) -> None:
    host.configure(a := instance("10.0.0.100/24"), b := instance("10.0.0.100/24", name="B"))
    host.do(host.interfaces.add_instance_state, a)
    host.do(host.interfaces.add_instance_state, b)
    host.do(host.interfaces.remove_instance_state, a)
    assert host.addresses() == ["10.0.0.1/24", "10.0.0.100/24"]
    host.do(host.interfaces.remove_instance_state, b)
    assert host.addresses() == ["10.0.0.1/24"]


def test_secondary_addresses_survive_a_reload_without_the_first(host: Host) -> None:
    """The kernel deletes the other addresses of a subnet with its first one."""
    host.configure(old := instance("10.7.0.1/24", "10.7.0.2/24"))
    host.do(host.interfaces.add_instance_state, old)
    host.space.ip("route add 10.8.0.0/24 via 10.7.0.9 src 10.7.0.2")  # it would go with its source
    host.configure(instance("10.7.0.2/24"))
    host.wait(lambda: host.addresses() == ["10.0.0.1/24", "10.7.0.2/24"])
    assert host.space.output(["ip", "route", "show", "10.8.0.0/24"])
    assert host.lost() == []


def test_links_and_source_addresses(host: Host) -> None:
    host.configure(instance("10.0.0.100/24"))
    interfaces = host.interfaces
    link = interfaces.link("eth0")
    assert link is not None
    assert (link.is_up, link.mtu, link.hardware_address.hex()) == (True, 1500, "020000000001")
    assert interfaces.link("eth9") is None
    assert interfaces.source_address("eth0", Family.INET) == ip_address("10.0.0.1")
    assert interfaces.source_address("eth0", Family.INET6) == ip_address("fe80::ff:fe00:1")

    host.events.clear()
    host.space.ip("link set peer0 down")
    host.wait(lambda: LinkChanged("eth0") in host.events)
    assert (link := interfaces.link("eth0")) is not None
    assert not link.is_up
    host.space.ip("addr del 10.0.0.1/24 dev eth0")
    host.wait(lambda: interfaces.source_address("eth0", Family.INET) is None)


def test_static_addresses_routes_and_rules_come_back(host: Host) -> None:
    host.configure(
        static_addresses=(address("10.0.5.1/24 dev eth0"),),
        static_routes=(parse(RouteLine(), "10.9.0.0/16 via 10.0.5.2 dev eth0"),),
        static_rules=(parse(RuleLine(), "from 10.0.5.1 table 100 priority 5"),),
    )

    def present() -> tuple[list[str], bool, bool]:
        route, rule = host.ip("route", "show", "10.9.0.0/16"), host.ip("rule", "show", "pref", "5")
        return host.addresses(), bool(route), bool(rule)

    assert present() == (["10.0.0.1/24", "10.0.5.1/24"], True, True)
    host.space.ip("route del 10.9.0.0/16", "rule del pref 5")
    host.wait(lambda: present()[1:] == (True, True))
    host.space.ip("addr del 10.0.5.1/24 dev eth0")
    host.wait(lambda: len(host.addresses()) == 2)


def test_routes_and_rules_of_a_master(host: Host) -> None:
    master = instance(
        "10.0.0.100/24",
        routes=(
            "10.9.0.0/16 via 10.0.0.2 dev eth0 src 10.0.0.100 metric 5 mtu 1400 table 100",
            "blackhole 10.10.0.0/16",
            "10.11.0.0/16 nexthop via 10.0.0.2 dev eth0 weight 3 nexthop via 10.0.0.3 dev eth0",
            "2001:db8:1::/48 via fe80::5 dev eth0",
        ),
        rules=("from 10.0.0.100 fwmark 5/0xff dport 80-90 ipproto tcp table 100 priority 5",),
    )
    host.configure(master)
    host.do(host.interfaces.add_instance_state, master)

    (route,) = host.ip("route", "show", "table", "100")
    assert route == {
        "dst": "10.9.0.0/16", "gateway": "10.0.0.2", "dev": "eth0", "protocol": "keepalived",
        "prefsrc": "10.0.0.100", "metric": 5, "flags": [], "metrics": [{"mtu": 1400}],
    }  # fmt: skip
    assert host.ip("route", "show", "10.10.0.0/16")[0]["type"] == "blackhole"
    assert [hop["weight"] for hop in host.ip("route", "show", "10.11.0.0/16")[0]["nexthops"]] == [3, 1]
    assert host.ip("-6", "route", "show", "2001:db8:1::/48")[0]["gateway"] == "fe80::5"
    assert "fwmark 0x5/0xff ipproto tcp dport 80-90 lookup 100" in host.space.output(["ip", "rule"])

    host.space.ip("route del 10.10.0.0/16")
    host.wait(host.lost)
    host.do(host.interfaces.remove_instance_state, master)
    assert host.lost() == ["route blackhole 10.10.0.0/16"]
    assert host.ip("route", "show", "table", "all", "proto", "keepalived") == []
    assert host.ip("rule", "show", "pref", "5") == []


def sysctls(host: Host, *names: str) -> dict[str, str]:
    values = host.space.output(["cat", *(f"/proc/sys/net/{name}" for name in names)]).split()
    return dict(zip(names, values, strict=True))


def test_a_vmac_is_like_that_of_keepalived_and_everything_is_restored(host: Host) -> None:
    names = ("ipv4/conf/all/rp_filter", "ipv4/conf/eth0/rp_filter", "ipv4/conf/eth0/arp_ignore")
    host.space.sysctl("net.ipv4.conf.all.rp_filter", 2)
    before = sysctls(host, *names)
    master = instance("10.0.0.153/24", virtual_router_id=53, virtual_mac=VirtualMac())
    host.configure(master)

    link = host.ip("-d", "link", "show", "vrrp.53")[0]
    assert link["address"] == "00:00:5e:00:01:35"
    assert link["linkinfo"]["info_data"]["mode"] == "private"
    assert host.interfaces.transmit_interface(master) == "vrrp.53"
    assert sysctls(host, *names) == dict(zip(names, ("0", "2", "1"), strict=True))
    own = ("arp_ignore", "accept_local", "rp_filter", "promote_secondaries")
    values = sysctls(host, *(f"ipv4/conf/vrrp.53/{name}" for name in own))
    assert list(values.values()) == ["1", "1", "0", "1"]

    with host.captured() as frames:
        host.do(host.interfaces.add_instance_state, master)
        host.do(host.interfaces.send_gratuitous, master, 1)
        assert host.addresses("vrrp.53") == ["10.0.0.153/24"]
        host.wait(lambda: any(frame.startswith("ffffffffffff00005e000135") for frame in frames))

    host.configure()
    assert host.ip("link", "show", "type", "macvlan") in ([], [{}])
    assert sysctls(host, *names) == before


def test_sysctls_and_vmacs_of_a_crash_are_undone(host: Host) -> None:
    before = sysctls(host, "ipv4/conf/eth0/arp_ignore")
    master = instance("2001:db8::53/64", family=Family.INET6, virtual_router_id=53, virtual_mac=VirtualMac())
    host.configure(master)
    host.do(host.interfaces.add_instance_state, master)
    assert sorted(host.addresses("vrrp.53")) == ["2001:db8::53/64"]  # and the link-local one of eth0
    assert "fe80::ff:fe00:1/64" in host.space.output(["ip", "address", "show", "dev", "vrrp.53"])
    host.space.run(host.interfaces.close(keep=True))

    host.new_process()
    host.configure(instance("10.0.0.100/24"))
    assert host.interfaces.link("vrrp.53") is None or host.ip("link", "show", "type", "macvlan") in ([], [{}])
    assert sysctls(host, "ipv4/conf/eth0/arp_ignore") == before


def answers(target: str) -> bool:
    """Tell whether the host refuses a connection, rather than drop its packets."""
    family = socket.AF_INET6 if ":" in target else socket.AF_INET
    with socket.socket(family) as client:
        client.settimeout(0.3)
        try:
            client.connect((target, 9))
        except ConnectionRefusedError:
            return True
        except OSError:
            return False
    return True


def test_no_accept_drops_packets_of_a_master(host: Host) -> None:
    vips = "10.0.0.100/24", "2001:db8::100/64"
    host.configure(master := instance(*vips, accept=False))
    host.do(host.interfaces.add_instance_state, master)
    addresses = "10.0.0.100", "2001:db8::100"
    assert [host.space.call(answers, target) for target in ("10.0.0.1", *addresses)] == [True, False, False]

    host.configure(instance(*vips))
    assert [host.space.call(answers, target) for target in addresses] == [True, True]


def test_instances_lose_their_state_with_a_static_address_of_their_track_group(host: Host) -> None:
    master, other = instance("10.0.0.100/24"), instance("10.0.0.110/24", name="B")
    static = parse(AddressLine(is_static=True), "10.0.5.1/24 dev eth0 track_group G")
    host.configure(master, other, static_addresses=(static,), track_groups=(("G", ("A",)),))
    for each in (master, other):
        host.do(host.interfaces.add_instance_state, each)
    host.space.ip("addr del 10.0.5.1/24 dev eth0")
    host.wait(lambda: "10.0.5.1/24" in host.addresses() and host.events)
    assert [event for event in host.events if isinstance(event, InstanceStateLost)] == [
        InstanceStateLost("A", "IP 10.0.5.1")
    ]


def test_a_tracked_source_address_is_watched(host: Host) -> None:
    source = ip_address("10.0.0.7")
    host.configure(instance("10.0.0.100/24", source=source, track_source=True))
    assert not host.interfaces.has_address("eth0", source)
    host.events.clear()
    host.space.ip("addr add 10.0.0.7/24 dev eth0")
    host.wait(lambda: LinkChanged("eth0") in host.events)
    assert host.interfaces.has_address("eth0", source)
    assert host.interfaces.has_address("", source)


@pytest.mark.parametrize("on_all", [True, False])
def test_addresses_on_further_interfaces_have_gratuitous_arp_of_their_own(host: Host, on_all: bool) -> None:
    """Only VMACs have it, unless `all` is given."""
    host.space.ip("link add eth1 type veth peer name peer1", "link set eth1 up", "link set peer1 up")
    master = replace(
        instance("10.0.1.100/24", "10.0.0.100/24 dev eth0" + " use_vmac" * (not on_all)),
        interface="eth1", virtual_router_id=51, virtual_mac=VirtualMac(),
        garp_extra=ExtraGratuitous(1, on_all=on_all),
    )  # fmt: skip
    host.configure(master)
    with host.captured() as frames:
        host.do(host.interfaces.add_instance_state, master)
        host.wait(lambda: sum(count for frame, count in frames.items() if "0a000064ffff" in frame) >= 2)


ROUTE = "10.9.0.0/16 via 10.0.0.2 dev eth0"


@pytest.mark.parametrize(
    "commands",
    [
        ("link set eth0 down", "link set eth0 up"),
        ("addr flush dev eth0", "addr add 10.0.0.1/24 dev eth0"),
        (
            "link del eth0", "link add eth0 up type veth peer name peer0", "link set peer0 up",
            "addr add 10.0.0.1/24 dev eth0",
        ),
    ],
    ids=["flap", "lease", "new link"],
)  # fmt: skip
def test_routes_that_the_kernel_drops_come_back(host, commands):
    static = parse(RouteLine(), "10.8.0.0/16 via 10.0.0.2 dev eth0")
    host.configure(instance(routes=(ROUTE,)), masters=("A",), static_routes=(static,))
    host.space.ip(*commands)
    host.wait(lambda: len(host.ip("route", "show", "proto", "18")) == 2)


def test_a_route_survives_the_exchange_of_its_only_address(host):
    host.space.ip("addr del 10.0.0.1/24 dev eth0")
    host.configure(instance("10.0.0.100/24", routes=(ROUTE,)), masters=("A",))
    host.configure(instance("10.0.0.101/24", routes=(ROUTE,)))
    assert host.ip("route", "show", "10.9.0.0/16")
    assert host.lost() == []


def test_a_renamed_link_loses_address_and_route(host):
    host.configure(instance("10.0.0.100/24", routes=(ROUTE,)), masters=("A",))
    host.space.ip("link set eth0 down", "link set eth0 name lan", "link set lan up")
    host.wait(
        lambda: host.addresses("lan") == ["10.0.0.1/24"] and not host.ip("route", "show", "proto", "18")
    )


def test_what_a_crash_has_left_of_another_configuration_is_removed(host):
    rule = "from 10.0.0.100 table 100 priority 5"
    host.configure(instance("10.0.0.100/24", routes=(ROUTE,), rules=(rule,), accept=False), masters=("A",))
    host.space.run(host.interfaces.close(keep=True))
    host.new_process()
    host.configure(instance("10.0.0.101/24"))
    assert host.ip("route", "show", "proto", "18") == host.ip("rule", "show", "pref", "5") == []
    assert host.space.output(["nft", "list", "tables"]) == ""


def test_an_address_that_is_added_or_moved_is_announced(host):
    def wait_for_arp(mac):
        host.wait(lambda: any(f"{mac}0a000065ffff" in frame for frame in list(frames)))
        frames.clear()

    host.configure(instance("10.0.0.100/24"), masters=("A",))
    with host.captured() as frames:
        host.configure(instance("10.0.0.100/24", "10.0.0.101/24"))
        wait_for_arp("020000000001")
        host.configure(instance("10.0.0.101/24", virtual_router_id=1, virtual_mac=VirtualMac()))
        wait_for_arp("00005e000101")
        host.configure(instance("10.0.0.101/24"))
        wait_for_arp("020000000001")
        host.space.ip("link set eth0 address 02:00:00:00:00:07")
        wait_for_arp("020000000007")


def test_a_vmac_follows_its_configuration_and_is_repaired(host):
    def vmacs():
        links = filter(None, host.ip("link", "show", "up", "type", "macvlan"))
        return [(link["ifname"], link["link"], host.addresses(link["ifname"])) for link in links]

    master = instance("10.0.0.100/24", virtual_router_id=1, virtual_mac=VirtualMac(interface="old"))
    host.configure(master, masters=("A",))
    host.configure(master := replace(master, virtual_mac=VirtualMac(interface="new")))
    assert vmacs() == [("new", "eth0", ["10.0.0.100/24"])]
    host.configure(replace(master, interface="peer0"))
    for command in ("link set new down", "link del new"):
        host.space.ip(command)
        host.wait(lambda: vmacs() == [("new", "peer0", ["10.0.0.100/24"])])


def test_an_address_that_the_kernel_refuses_is_a_fault_until_it_would_accept_it(host):
    host.space.sysctl("net.ipv6.conf.eth0.disable_ipv6", 1)
    master, other = instance("2001:db8::100/64"), instance("2001:db8::101/64 no_track", name="B")
    host.configure(master, other, masters=("A", "B"))
    assert host.interfaces.fault_of(other) == ""
    for each in (master, other):
        host.do(host.interfaces.remove_instance_state, each)
    assert host.interfaces.fault_of(master) == "cannot add 2001:db8::100/64 on eth0: Permission denied"
    host.space.sysctl("net.ipv6.conf.eth0.disable_ipv6", 0)
    host.wait(lambda: not host.interfaces.fault_of(master))
    assert host.addresses() == ["10.0.0.1/24"]


def test_a_refused_address_beside_others_is_no_fault(host):
    host.space.sysctl("net.ipv6.conf.eth0.disable_ipv6", 1)
    excluded = instance("2001:db8::100/64").virtual_addresses
    master = replace(instance("10.0.0.100/24"), excluded_addresses=excluded)
    host.configure(master, masters=("A",))
    assert (host.interfaces.fault_of(master), host.interfaces.lacks_address(master)) == ("", True)
    assert host.addresses() == ["10.0.0.1/24", "10.0.0.100/24"]
    host.space.sysctl("net.ipv6.conf.eth0.disable_ipv6", 0)
    host.wait(lambda: not host.interfaces.lacks_address(master))


@pytest.mark.parametrize(
    "text",
    [
        "vrrp_instance a {\ninterface eth0\nvirtual_router_id 1\nvirtual_ipaddress {\n10.0.0.100\n}\n"
        "virtual_ipaddress_excluded {\n2001:db8::100/64\n}\n}",
        "static_ipaddress {\n2001:db8::100/64 dev eth0\n}",
        "local_address_group a {\n2001:db8::100 eth0\n}",
        "bgp_announcer {\ninterface eth0\nvip 2001:db8::100 {\n}\n}",
    ],
)
def test_a_reload_refuses_a_new_address_that_the_kernel_would(host, text, tmp_path):
    def loaded(content):
        (tmp_path / "lb.conf").write_text(f"{content}\n")
        return host.space.call(load, Options(config_file=str(tmp_path / "lb.conf")))

    assert validate_reload(Options(), loaded("# nothing"), loaded(text)).refusal == ""
    host.space.sysctl("net.ipv6.conf.eth0.disable_ipv6", 1)
    refusal = validate_reload(Options(), loaded("# nothing"), loaded(text)).refusal
    assert "2001:db8::100 on eth0" in refusal
    assert "net.ipv6.conf.eth0.disable_ipv6=0" in refusal
    assert validate_reload(Options(), loaded(text), loaded(text)).refusal == ""


def test_an_address_that_an_earlier_version_took_over_from_keepalived_is_ours(host):
    host.space.ip("addr add 10.0.0.100/24 dev eth0")
    Ownership(str(host.directory), "vrrp-inherited.json").claim([(ip_address("10.0.0.100"), "eth0")])
    host.space.run(host.interfaces.close(keep=True))
    host.interfaces = host.space.call(VrrpProcess, None, str(host.directory)).interfaces
    host.configure(instance("10.0.0.101/24"))
    assert host.addresses() == ["10.0.0.1/24"]


@pytest.mark.parametrize("forwards", [0, 1])
def test_a_backup_sends_nothing_from_an_ipv6_vmac(host, forwards):
    host.space.sysctl("net.ipv6.conf.all.forwarding", forwards)
    host.space.ip("address add fe80::9/64 dev peer0 nodad")
    host.wait(lambda: "tentative" not in host.space.output(["ip", "address", "show", "dev", "eth0"]))
    backup = instance("fd00::153/64", virtual_router_id=53, virtual_mac=VirtualMac(), family=Family.INET6)
    with host.captured() as frames:
        host.configure(backup)
        host.wait(
            lambda: "fe80::ff:fe00:1" in host.space.output(["ip", "address", "show", "type", "macvlan"])
        )
        with host.space.call(socket.socket, socket.AF_INET6, socket.SOCK_DGRAM) as asker:
            asker.sendto(b"", ("fe80::ff:fe00:1", 9, 0, host.space.call(socket.if_nametoindex, "peer0")))
        time.sleep(2)  # the kernel repeats its reports within a second

    assert [frame for frame in frames if frame[12:22] == "00005e0002"] == []
    assert [frame for frame in frames if frame[12:24] == "020000000001" and frame[108:110] == "88"]


def test_paced_gratuitous_arp_takes_turns_and_does_not_pile_up(host):
    masters = [instance(f"10.0.0.{n}/24", name=f"V{n}", virtual_router_id=n) for n in (101, 102, 103)]
    host.configure(*masters, garp_intervals=(("", 0.05),))
    with host.captured() as frames:
        for master in masters:
            host.do(host.interfaces.add_instance_state, master)
            for _ in range(10):
                host.do(host.interfaces.send_gratuitous, master, 1000)
        host.wait(lambda: len([frame for frame in frames if frame[24:28] == "0806"]) == 3)

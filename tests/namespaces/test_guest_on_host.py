"""The daemon among others on a host: its sysctls, its neighbours, and what stays after it."""

import contextlib
from pathlib import Path

import pytest
from lab.chain import Chain, both, service
from lab.saved_rulesets import block, router

from keepalive_py.kernel import sysctls
from keepalive_py.lab.waiting import equal
from keepalive_py.system.registry import ProblemRegistry

ON_LINK = both("10.3.0.50")
LOCAL_ADDRESSES = "".join(
    block(f"local_address_group near{version}", f"{address} down")
    + service(version).replace(f"pool{version}", f"near{version}")
    for version, address in ON_LINK.items()
)
BOUND = service(4, 80, "vip_bind_dev down", head="10.3.0.51 80")
TIMEOUTS = block("global_defs", "lvs_timeouts tcp 1234")
ESTABLISHED = "netfilter/nf_conntrack_tcp_timeout_established"


@pytest.fixture
def chain(tmp_path):
    with contextlib.closing(Chain(tmp_path, "nftables")) as built:
        yield built


def test_neighbours_learn_the_mac_address_of_each_address(chain):
    addresses = (*ON_LINK.values(), "10.3.0.51")

    def known(mac):
        lines = chain.back.output(["ip", "neighbour"]).splitlines()
        return {line.split()[0] for line in lines if mac in line}.intersection(addresses)

    chain.back.ip(*(f"neighbour add {each} dev up lladdr 02:00:00:00:00:09 nud stale" for each in addresses))
    for mac in ("02:00:00:00:00:01", "02:00:00:00:00:02"):
        chain.node.ip(f"link set dev down address {mac}")
        if chain.daemon.child is None:
            chain.run(LOCAL_ADDRESSES, BOUND)
        equal(lambda mac=mac: known(mac), set(addresses), within=20, what="the neighbours")


def test_sysctls_are_set_again_and_the_host_gets_its_newest_values_back(chain):
    names = ("ipv4/conf/all/rp_filter", "ipv4/conf/down/rp_filter", "ipv4/conf/up/arp_ignore", ESTABLISHED)

    def values():
        return [chain.node.call(sysctls.read, name) for name in names]

    for name in names[:2]:
        chain.node.call(sysctls.write, name, "0")
    chain.run(TIMEOUTS, router(9, "10.2.0.77", lines=["use_vmac"]), service())
    equal(values, ["0", "0", "1", "1234"], within=20, what="the sysctls")
    for name in (names[0], *names[2:]):
        chain.node.call(sysctls.write, name, "2")
    equal(values, ["0", "2", "1", "1234"], within=20, what="the repaired sysctls")
    chain.daemon.stop()
    assert values()[:3] == ["2", "0", "2"]


def test_a_sysctl_that_the_host_changes_during_a_repair_gets_that_value_back(chain):
    first, second = "ipv4/conf/up/arp_announce", "ipv4/conf/up/arp_ignore"
    meanwhile = []

    def wanted():
        while meanwhile:
            sysctls.write(*meanwhile.pop())
        return {first: "1", second: "1"}

    with ProblemRegistry().use():
        manager = sysctls.SysctlManager(str(chain.node.path))
    manager.require(wanted)
    chain.node.call(sysctls.write, first, "2")
    meanwhile.append((second, "2"))
    manager.repair()
    manager.repair()
    assert chain.node.call(sysctls.read, second) == "1"
    manager.require(dict)
    assert [chain.node.call(sysctls.read, name) for name in (first, second)] == ["2", "2"]


def test_a_refused_sysctl_is_a_problem_until_it_is_no_longer_needed(chain):
    with (problems := ProblemRegistry()).use():
        manager = sysctls.SysctlManager(str(chain.node.path))
    manager.require(lambda: {"ipv4/ip_default_ttl": "999"})
    assert [(each.kind, each.where) for each in problems.held()] == [
        ("sysctl_not_set", "net.ipv4.ip_default_ttl")
    ]
    manager.require(dict)
    assert (problems.held(), manager.originals) == ([], {})


def test_clean_up_leaves_the_host_as_it_was(chain):
    state = str(chain.daemon.directory / "state")

    def host():
        commands = "ip -o address; ip -br link; ip route; tc filter show dev up ingress; nft list ruleset"
        settings = [chain.node.call(sysctls.read, name) for name in (ESTABLISHED, "ipv4/conf/up/arp_ignore")]
        return chain.node.output(["sh", "-ec", commands]), settings

    chain.node.output(
        ["nft", "add table ip own; add chain ip own in; add rule ip own in ct state new accept"]
    )
    equal(lambda: host()[0].count("fe80::"), 2, within=20, what="the link-local addresses")
    before = host()
    chain.run(
        TIMEOUTS, LOCAL_ADDRESSES, BOUND, router(9, "10.2.0.77", lines=["use_vmac"]),
        block("toa", block("insert")),
        block("static_routes", "10.77.0.0/16 via 10.3.0.2"), block("static_ipaddress", "10.3.0.52 dev down"),
    )  # fmt: skip
    equal(lambda: "10.2.0.77" in host()[0], True, within=20, what=chain.daemon.tail)
    with pytest.raises(Exception, match="stop it first"):
        chain.ctl("clean-up", "--state-directory", state)
    chain.daemon.kill()
    assert "removed the nftables table inet keepalive_py_services" in chain.ctl(
        "clean-up", "--state-directory", state
    )
    assert host() == before
    assert chain.ctl("clean-up", "--state-directory", state) == ""


@pytest.mark.release(only=["True"])  # CI has other cases
@pytest.mark.parametrize("is_drained", [False, True])
def test_clean_up_leaves_an_adopted_address_and_announces_none_again(chain, is_drained):
    state, vip = str(chain.daemon.directory / "state"), "192.0.2.77"

    def interfaces():
        listed = chain.node.output(["ip", "-br", "address", "show", "to", vip])
        return [line.split()[0].partition("@")[0] for line in listed.splitlines()]

    for name in ("kadrain", "kahold"):  # the kernel may lack the module dummy
        chain.node.ip(f"link add {name} type bridge")
    chain.node.ip(f"address add {vip}/32 dev lo")
    lines = (f"prefix {vip}", "interface lo", "drain_time 0", f"state_directory {state}")
    service = block(
        f"virtual_server {vip} 80", "lvs_sched rr", "lvs_method NAT", block("real_server 10.3.0.2 80")
    )
    chain.run(block("bgp_announcer", *lines), service)
    record = Path(state, "announcer.json")
    equal(
        lambda: record.exists() and "adopted" in record.read_text(), True, within=20, what=chain.daemon.tail
    )
    if is_drained:
        chain.ctl("drain", "--node", "--force")
    equal(interfaces, ["kahold" if is_drained else "lo"], within=20, what=chain.daemon.tail)
    chain.daemon.kill()
    told = chain.ctl("clean-up", "--state-directory", state)
    assert (
        f"`ip address add {vip} dev lo`" if is_drained else f"left the host's address {vip} on lo"
    ) in told
    assert interfaces() == ([] if is_drained else ["lo"])
    assert chain.ctl("clean-up", "--state-directory", state) == ""

"""Pairs of the kit. tests/vrrp/test_simulated_pair.py compares them with real daemons."""

from __future__ import annotations

import pytest

from keepalive_py.daemon.options import Options
from keepalive_py.system import log
from keepalive_py.testing import run_pair

VIP = "192.0.2.10"
SKEW = (256 - 100) / 256  # s, of the backup
SERVICE = """\
virtual_server 192.0.2.10 80 {
    delay_loop 1
    lvs_sched rr
    lvs_method DR
    protocol TCP
    ha_suspend
    real_server 10.0.0.1 80 {
        TCP_CHECK {
        }
    }
}
"""


def config(options="", before="", *, address=f"{VIP}/24", interface="interface eth0"):
    return f"""{before}
vrrp_instance V {{
    {interface}
    virtual_router_id 51
@a  priority 150
@b  priority 100
@c  priority 50
    notify /etc/keepalived/notify
    {options}
    virtual_ipaddress {{
        {address}
    }}
}}
"""


@pytest.fixture(autouse=True)
def no_internal_errors():
    before = log.internal_errors.total()
    yield
    assert log.internal_errors.total() == before


@pytest.fixture
def started(mock_pair):
    async def start(text, *names, address=VIP, **options):
        pair = await mock_pair(text, *(names or "ab"), **options)
        await pair.expect_holder(address, "a", within=10, lasting=10)
        return pair

    return start


PEERS = "unicast_peer {\n@a 10.0.0.2\n@b 10.0.0.1\n}"
KINDS = {
    "multicast": config(),
    "unicast": config(f"@a unicast_src_ip 10.0.0.1\n@b unicast_src_ip 10.0.0.2\n{PEERS}"),
    "unicast without a source": config(PEERS),
    "unicast with all nodes as peers": config("unicast_peer {\n10.0.0.1\n10.0.0.2\n}"),
    "unicast without an interface": config(
        f"@a unicast_src_ip 10.0.0.1\n@b unicast_src_ip 10.0.0.2\n{PEERS}",
        interface="",
        address=f"{VIP} dev eth1",
    ),
    "other names of interfaces": config(interface="@a interface eth0\n@b interface ens3"),
    "VMAC": config("use_vmac"),
    "AH": config("authentication {\nauth_type AH\nauth_pass secret\n}"),
    "HMAC with a key file": config("auth_hmac {\nkey 1 file:/etc/keepalived/key\nactive_key 1\n}"),
    "routes": config("virtual_routes {\ndefault via 10.9.9.9 dev eth1\n}"),
    "IPv6": config(address="fe80::10/64\n2001:db8::10/64"),
    "IPv6 and VMAC": config("use_vmac", address="fe80::10/64\n2001:db8::10/64"),
    "IPv6 unicast": config(
        "unicast_peer {\n@a 2001:db8::2\n@b 2001:db8::1\n}\n@a unicast_src_ip 2001:db8::1\n"
        "@b unicast_src_ip 2001:db8::2",
        address="2001:db8::10/64",
    ),
}


@pytest.mark.parametrize("kind", KINDS)
async def test_the_backup_takes_over_three_intervals_and_its_skew_after_the_last_advert(started, kind):
    address = "2001:db8::10" if "IPv6" in kind else VIP
    pair = await started(KINDS[kind], address=address)
    await pair.advance(0.25)
    await pair["a"].kill()
    assert await pair.holders(address) == []
    assert await pair.expect_holder(address, "b", within=5) == pytest.approx(3 + SKEW - 0.25, abs=0.002)


async def test_a_stop_hands_over_after_the_skew_and_runs_the_script(started):
    pair = await started(config())
    await pair["a"].stop()
    assert await pair.expect_holder(VIP, "b", within=1) == pytest.approx(SKEW, abs=0.002)
    assert [command.split()[3] for command in pair["a"].commands] == ["BACKUP", "MASTER", "STOP"]
    assert pair["b"].commands[-1] == "/etc/keepalived/notify INSTANCE V MASTER 100"
    assert await pair["a"].states() == {}
    with pytest.raises(RuntimeError, match="a does not run"):
        await pair["a"].reload()


async def test_a_stop_that_keeps_the_addresses_says_nothing(started):
    pair = await started(config(), options=Options(keep_vips=True))
    await pair["a"].stop()
    await pair.expect_holder(VIP, "a", "b", not_before=3.5, within=4)


async def test_a_killed_node_does_nothing_more_and_starts_afresh(started):
    announced = (
        SERVICE.replace(VIP, "192.0.2.11") + "bgp_announcer {\n prefix 192.0.2.11/32\n}\n"
    )  # a slow stop
    pair = await started(config(before=announced))
    node = pair["a"]
    await node.kill()
    seen = len(pair.history), list(node.commands)
    assert await node.table() == {}
    await node.start()
    await pair.advance(60)
    assert node.commands[: len(seen[1]) + 1] == [*seen[1], "/etc/keepalived/notify INSTANCE V BACKUP 150"]
    await node.expect_no_event("vrrp_state", state="STOP")
    await node.expect_state("V", "MASTER")
    await node.expect_service("TCP 192.0.2.11:80", {"10.0.0.1:80": 1})


@pytest.mark.slow
async def test_the_delay_after_a_boot_counts_only_after_a_power_cut(started):
    pair = await started(config(before="global_defs {\n vrrp_delay_after_boot 4000\n}"))
    await pair["a"].kill()
    await pair["a"].start()
    await pair.expect_holder(VIP, "b", within=4, lasting=60)
    assert await pair["a"].states() == {"V": "INIT"}


TRACKERS = {
    "script": ('vrrp_script it {\n script "/bin/check"\n interval 2\n fall 2\n}', 2, 4),
    "process": ("vrrp_track_process it {\n process haproxy\n quorum 3\n terminate_delay 2\n}", 2, 3),
    "bfd": ("bfd_instance it {\n neighbor_ip 10.0.0.9\n}", 0, 0),
}


@pytest.mark.parametrize("kind", TRACKERS)
async def test_a_tracked_object_fails_and_recovers(started, kind):
    block, least, most = TRACKERS[kind]
    pair = await started(config(f"track_{kind} {{\n it\n}}", block))
    getattr(pair["a"], f"fail_{kind}")("it")
    await pair.expect_holder(VIP, not_before=least, within=most)
    await pair["a"].expect_state("V", "FAULT")
    await pair.expect_holder(VIP, "b", within=1)
    getattr(pair["a"], f"recover_{kind}")("it")
    await pair.expect_holder(VIP, "a", within=6, lasting=10)
    with pytest.raises(LookupError, match="has: it"):
        getattr(pair["a"], f"fail_{kind}")("typo")


@pytest.mark.slow
async def test_a_script_that_hangs_fails_at_its_timeout(started):
    block = 'vrrp_script it {\n script "/bin/check"\n interval 1\n timeout 5\n}'
    pair = await started(config("track_script {\n it\n}", block))
    pair["a"].hang_script("it")
    await pair.expect_holder(VIP, not_before=5, within=6)


async def test_a_link_fails_and_recovers(started):
    pair = await started(config())
    pair["a"].fail_link("eth0")
    await pair.expect_holder(VIP)
    await pair.expect_holder(VIP, "b", not_before=3.5, within=4)
    pair["a"].recover_link("eth0")
    await pair.expect_holder(VIP, "a", within=4)


async def test_a_drain_and_its_end(started):
    pair = await started(config())
    await pair["a"].drain(VIP)
    await pair.expect_holder(VIP, "b", within=1, lasting=10)
    await pair["a"].undrain(VIP)
    await pair.expect_holder(VIP, "a", within=4)
    with pytest.raises(LookupError, match="192.0.2.11"):
        await pair["a"].drain("192.0.2.11")


@pytest.mark.slow
async def test_a_drain_outlasts_a_power_cut_with_a_state_directory(started, tmp_path):
    pair = await started(config(), options=Options(state_directory=str(tmp_path / "state")))
    await pair["a"].drain()
    await pair["a"].kill()
    await pair["a"].start()
    await pair.expect_holder(VIP, "b", within=4, lasting=10)


@pytest.mark.slow
async def test_a_reload_on_one_node_makes_two_masters_until_the_other_follows(started):
    pair = await started(config())
    text = config("authentication {\nauth_type PASS\nauth_pass new\n}")
    assert await pair["a"].reload(text)
    await pair.expect_holder(VIP, "a", "b", within=4)
    await pair["b"].expect_event("vrrp_advert_refused", instance="V")
    assert await pair["b"].reload(text)
    await pair.expect_holder(VIP, "a", within=1.1, lasting=10)


@pytest.mark.slow
async def test_a_split_of_three_nodes(started):
    pair = await started(config(), "a", "b", "c")
    pair.split("a")
    await pair.expect_holder(VIP, "a", "b", within=4, lasting=10)
    pair.split(["a", "b"], "c")
    await pair.expect_holder(VIP, "a", "c", within=5, lasting=10)
    pair.heal()
    await pair.expect_holder(VIP, "a", within=1.1)


async def test_a_wrong_unicast_peer_is_found(mock_pair):
    sources = "@a unicast_src_ip 10.0.0.1\n@b unicast_src_ip 10.0.0.3\n"
    pair = await mock_pair(config(sources + PEERS), "a", "b")
    await pair.expect_holder(VIP, "a", "b", within=4, lasting=10)


@pytest.mark.slow
async def test_only_the_master_checks_with_ha_suspend_and_a_service_can_be_tracked(started):
    pair = await started(config(before=SERVICE))
    pair.fail("10.0.0.1:80")
    await pair.advance(10)
    await pair["a"].expect_event("server_down")
    await pair["b"].expect_no_event("server_down")
    pair = await started(config("track_service {\n 192.0.2.10:80\n}", SERVICE.replace("ha_suspend", "")))
    pair["a"].fail("10.0.0.1:80")
    await pair.expect_holder(VIP, "b", within=5)


@pytest.mark.slow
async def test_a_tracked_service_that_does_not_exist_leaves_the_pair_a_master(started):
    pair = await started(config("track_service {\n 192.0.2.10:81\n}", SERVICE.replace("ha_suspend", "")))
    await pair.advance(120)
    await pair.expect_holder(VIP, "a", within=1)


async def test_nodes_with_files_of_their_own_start_when_the_test_says(mock_pair, tmp_path):
    (tmp_path / "b.conf").write_text(config("nopreempt"))
    pair = await mock_pair({"a": config("nopreempt"), "b": tmp_path / "b.conf"}, start=False)
    await pair["b"].start()
    await pair.expect_holder(VIP, "b", within=4)
    await pair["a"].start()
    await pair.expect_holder(VIP, "b", lasting=60)


@pytest.mark.slow
async def test_real_checks_of_a_pair_share_their_backends(started):
    pair = await started(config(before=SERVICE.replace("ha_suspend", "")), backends={})
    await pair["a"].backend("10.0.0.1:80").refuse()
    await pair.advance(10)
    for node in pair:
        await node.expect_event("server_down", reason="refused")


@pytest.mark.parametrize("runs_vrrp", [True, False])
async def test_a_single_daemon_becomes_master_unless_its_options_leave_vrrp_out(mock_daemon, runs_vrrp):
    lb = await mock_daemon(config(before=SERVICE), options=Options(run_vrrp=runs_vrrp))
    await lb.advance(4)
    assert await lb.states() == ({"V": "MASTER"} if runs_vrrp else {})


@pytest.mark.slow
async def test_a_module_that_the_announcer_requires(mock_daemon):
    announcer = "bgp_announcer {\n prefix 192.0.2.0/24\n require_module no-such\n}\n"
    lb = await mock_daemon(announcer + SERVICE.replace("ha_suspend", ""))
    await lb.advance(30)
    await lb.expect_announced(VIP)
    lb.fail_module("no-such")
    await lb.advance(30)
    await lb.expect_announced()


async def test_a_failed_expectation_shows_the_events_before_it():
    async with run_pair(config(), "a", "b") as pair:
        with pytest.raises(AssertionError) as failure:
            await pair.expect_holder(VIP, "b", within=5)
        assert str(failure.value) == (
            "expected 192.0.2.10 on b within 5 s, but it is on a\n"
            "events:\n"
            "      0.000 s  a  vrrp_state       V is BACKUP: start\n"
            "      0.000 s  a  command          /etc/keepalived/notify INSTANCE V BACKUP 150\n"
            "      0.000 s  b  vrrp_state       V is BACKUP: start\n"
            "      0.000 s  b  command          /etc/keepalived/notify INSTANCE V BACKUP 100\n"
            "      3.414 s  a  address_added    192.0.2.10 on eth0\n"
            "      3.414 s  a  vrrp_state       V is MASTER: no adverts received\n"
            "      3.414 s  a  command          /etc/keepalived/notify INSTANCE V MASTER 150"
        )
        pair.split()
        with pytest.raises(
            AssertionError, match=r"for 9 s, but after 3.024 s it is on a and b(.|\n)*is split"
        ):
            await pair.expect_holder(VIP, "a", lasting=9)
        with pytest.raises(AssertionError, match="not before 1 s, but it took 0.000 s"):
            await pair.expect_holder(VIP, "a", "b", not_before=1)
        with pytest.raises(AssertionError, match="b: expected V to be BACKUP, but V is MASTER"):
            await pair["b"].expect_state("V", "BACKUP")


async def test_mistakes_of_the_test_are_named(mock_pair, started):
    pair = await started(config())
    with pytest.raises(LookupError, match="no node c; nodes: a, b"):
        await pair.expect_holder(VIP, "c")
    with pytest.raises(LookupError, match="no virtual address"):
        await pair.expect_holder("192.0.2.11")
    with pytest.raises(LookupError, match="no interface eth7"):
        pair["a"].fail_link("eth7")
    with pytest.raises(ValueError, match="two or more names"):
        await mock_pair(config())

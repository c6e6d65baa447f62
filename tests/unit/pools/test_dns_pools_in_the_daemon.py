"""Pools from DNS in a whole daemon, on the virtual clock."""

import re
from pathlib import Path

import pytest
import yaml
from lab.played_pool import (
    NAME,
    SERVICE,
    addresses,
    config,
    problems,
    publish,
    rows,
    set_connections,
    weights,
)

from keepalive_py.dataplane.interface import Counters
from keepalive_py.net import Endpoint, parse_address
from keepalive_py.pools.dns.answers import Cause
from keepalive_py.testing import Options, Srv

GUIDE = Path(__file__).parents[3] / "docs/discovery.md"


# ------------------------------------------------------------ joining and leaving


async def test_a_new_server_gets_clients_only_after_its_check_has_passed(failing, start):
    lb = await start(config(), 1)
    failing.add(2)
    await publish(lb, 1, 2, seconds=10)
    assert not [step for step in lb.dataplane.history if "10.3.0.2" in str(step)]
    failing.clear()
    await lb.advance(2)
    assert await weights(lb) == {1: 1, 2: 1}
    assert rows(lb)[2]["source"] == f"dns {NAME} 8080"


@pytest.mark.slow
async def test_the_first_check_does_not_wait_for_its_interval(start):
    lb = await start(config().replace("delay_loop 2", "delay_loop 600"), 1, 2, 3)
    assert await weights(lb) == {1: 1, 2: 1, 3: 1}


@pytest.mark.slow
async def test_a_server_that_leaves_is_drained_until_its_connections_have_ended(failing, start):
    lb = await start(config(), 1, 2)
    set_connections(lb, 1, 3)
    await publish(lb, 2, seconds=100)
    assert await weights(lb) == {1: 0, 2: 1}
    assert (rows(lb)[1]["state"], rows(lb)[1]["alive"]) == ("leaving", True)
    failing.add(1)  # it has closed its port, and finishes its requests
    await lb.advance(100)
    assert (await weights(lb), rows(lb)[1]["alive"]) == ({1: 0, 2: 1}, False)
    set_connections(lb, 1, 0)
    await lb.advance(1.5)
    assert await weights(lb) == {2: 1}
    assert problems(lb) == {}


@pytest.mark.slow
async def test_a_drain_ends_at_its_timeout(start):
    lb = await start(config("drain_timeout 30"), 1, 2)
    set_connections(lb, 1, 3)
    await publish(lb, 2, seconds=29)
    assert await weights(lb) == {1: 0, 2: 1}
    await lb.advance(6)
    assert (await weights(lb), list(rows(lb))) == ({2: 1}, [2])


@pytest.mark.slow
@pytest.mark.parametrize(("setting", "servers"), [("", 1), ("drain_timeout 30", 2)])
async def test_flows_of_udp_move_before_their_server_stops(start, setting, servers):
    lb = await start(config(setting).replace("protocol TCP", "protocol UDP"), 1, 2)
    (key,) = lb.dataplane.table()
    lb.dataplane.set_counters(
        key, Counters(inactive_connections=1), Endpoint(parse_address("10.3.0.1"), 8080)
    )
    await publish(lb, 2, seconds=5)
    assert len(lb.dataplane.table()[key].destinations) == servers


@pytest.mark.slow
async def test_unknown_connections_are_not_taken_for_none(start, monkeypatch):
    async def refuse(**options):
        raise OSError("no counters")

    lb = await start(config(), 1, 2)
    monkeypatch.setattr(lb.dataplane, "counters", refuse)
    await publish(lb, 2, seconds=290)
    assert await weights(lb) == {1: 0, 2: 1}
    await lb.advance(15)
    assert await weights(lb) == {2: 1}


async def test_a_server_that_returns_serves_again_without_leaving_the_table(start):
    lb = await start(config(), 1, 2)
    set_connections(lb, 1, 1)
    await publish(lb, 2)
    await publish(lb, 1, 2)
    assert await weights(lb) == {1: 1, 2: 1}
    assert not [step for step in lb.dataplane.history if type(step).__name__ == "DeleteDestination"]


@pytest.mark.slow
async def test_a_server_that_was_restarted_during_its_drain_is_checked_when_it_returns(failing, start):
    lb = await start(config(scheduler="mh").replace("delay_loop 2", "delay_loop 60"), 1, 2)
    await publish(lb, 2)
    failing.add(1)
    await lb.advance(60)
    failing.clear()
    await publish(lb, 1, 2)
    assert await weights(lb) == {1: 1, 2: 1}


@pytest.mark.slow
async def test_an_address_that_is_used_again_does_not_keep_the_verdict_of_its_last_server(failing, start):
    lb = await start(config(scheduler="mh").replace("delay_loop 2", "delay_loop 60"), 1, 2)
    await publish(lb, 2)
    failing.add(1)
    await publish(lb, 1, 2)
    assert await weights(lb) == {1: 0, 2: 1}
    failing.clear()
    await lb.advance(2)
    assert await weights(lb) == {1: 1, 2: 1}


@pytest.mark.slow
async def test_a_new_server_that_stays_down_is_soon_checked_only_at_its_interval(failing, start):
    failing.add(1)
    lb = await start(config().replace("delay_loop 2", "delay_loop 60"), 1)
    (check,) = lb.checks("10.3.0.1:8080")
    runs = set()
    for _ in range(250):
        runs.add(lb.balancer.probes.next_run(check))
        await lb.advance(1)
    times = sorted(runs)
    assert len(times) <= 11
    assert times[-1] - times[-2] == pytest.approx(60, abs=1)


@pytest.mark.slow
async def test_a_server_that_is_down_and_drained_leaves_at_once(failing, start):
    lb = await start(config(), 1, 2)
    failing.add(1)
    await lb.advance(6)
    await publish(lb, 2)
    assert list(rows(lb)) == [2]


@pytest.mark.slow
async def test_with_hashing_a_drain_lasts_equally_long_on_all_nodes(start):
    lb = await start(config(scheduler="mh"), 1, 2, 3)
    await publish(lb, 1, 3, seconds=290)
    assert await weights(lb) == {1: 1, 2: 0, 3: 1}
    assert list(rows(lb)) == [1, 2, 3]
    await lb.advance(15)
    assert await weights(lb) == {1: 1, 3: 1}


@pytest.mark.slow
@pytest.mark.parametrize("more", ["", "sorry_server 10.9.0.9 80", "quorum 3", "depool_threshold 50%"])
async def test_the_old_servers_serve_until_the_new_ones_are_up(failing, start, more):
    lb = await start(config(more), 1, 2, 3, 4)
    lb.events = []
    failing.update((11, 12, 13, 14))
    await publish(lb, 11, 12, 13, 14, seconds=20)
    assert await weights(lb) == {1: 1, 2: 1, 3: 1, 4: 1}
    assert "10.3.0.1:8080" in problems(lb)["servers_standing_in"].evidence
    failing.remove(11)  # one of four would be overrun
    await lb.advance(5)
    assert await weights(lb) == {1: 1, 2: 1, 3: 1, 4: 1, 11: 1}
    failing.clear()
    await lb.advance(8)
    assert await weights(lb) == {11: 1, 12: 1, 13: 1, 14: 1}
    assert not [event for event in lb.events if event.kind == "quorum_lost"]
    assert problems(lb) == {}


@pytest.mark.slow
async def test_no_server_stands_in_while_the_others_can_serve(failing, start):
    lb = await start(config(), 1, 2)
    set_connections(lb, 1, 1)
    failing.add(3)
    await publish(lb, 2, 3)
    assert await weights(lb) == {1: 0, 2: 1}


@pytest.mark.slow
async def test_a_pool_without_an_answer_does_not_hold_up_the_drains_of_another(start):
    canary = "dns_pool canary.service.consul 8080 {\nallowed_network 10.3.0.0/16\n}"
    lb = await start(config(canary), 1, 2)
    await publish(lb, 2, seconds=5)
    assert await weights(lb) == {2: 1}


@pytest.mark.slow
async def test_the_server_of_the_file_counts_before_that_of_a_pool(start):
    lb = await start(config("real_server 10.3.0.1 8080 {\nweight 7\n}"), 1, 2)
    assert await weights(lb) == {1: 7, 2: 1}
    await publish(lb, 2, seconds=5)
    assert await weights(lb) == {1: 7, 2: 1}


# ------------------------------------------------------------ bad DNS


@pytest.mark.sampled
@pytest.mark.parametrize("cause", [each.value for each in Cause])
@pytest.mark.parametrize("is_saved", [True, False], ids=["state directory", "table"])
async def test_a_failure_changes_nothing_while_running_or_at_a_reload_or_start(start, cause, is_saved):
    lb = await start(config(), 1, 2, is_saved=is_saved)
    lb.fail_dns(NAME, cause)
    for step in ("running", "reload", "start"):
        lb.dataplane.history.clear()
        if step == "reload":
            assert await lb.reload(config("quorum 2"))
        if step == "start":
            await lb.stop()
            await lb.start()
        assert await weights(lb) == {1: 1, 2: 1}, step
        await lb.advance(30)
        assert await weights(lb) == {1: 1, 2: 1}, step
        assert f"({cause})" in problems(lb)["dns_failed"].what
        assert lb.dataplane.history == [] or (step == "start" and is_saved)
    await publish(lb, 2, 3, seconds=6)
    assert (await weights(lb), problems(lb)) == ({2: 1, 3: 1}, {})


@pytest.mark.slow
async def test_checks_go_on_while_dns_fails(failing, start):
    lb = await start(config(), 1, 2)
    lb.fail_dns(NAME, "SERVFAIL")
    failing.add(1)
    await lb.advance(60)
    assert await weights(lb) == {2: 1}
    failing.clear()
    await lb.advance(3)
    assert await weights(lb) == {1: 1, 2: 1}


@pytest.mark.slow
async def test_a_drain_goes_on_across_a_reload_and_a_restart(mock_daemon, tmp_path):
    options = Options(state_directory=str(tmp_path / "state"), keep_table=True)
    lb = await mock_daemon(config(), options=options)
    await publish(lb, 1, 2)
    set_connections(lb, 1, 1)
    await publish(lb, 2)
    assert await lb.reload(config(scheduler="wlc"))
    await lb.stop()
    await lb.start()
    await lb.advance(100)
    assert await weights(lb) == {1: 0, 2: 1}
    assert [check["kind"] for check in rows(lb)[1]["checks"]] == ["TCP_CHECK"]


@pytest.mark.slow
@pytest.mark.parametrize("content", ["", "{", '{"services": 3}', '{"services": {"x": {"pools": []}}}'])
async def test_damaged_saved_pools_do_not_prevent_a_start(start, tmp_path, content):
    (tmp_path / "state").mkdir(mode=0o700)
    (tmp_path / "state/pools.json").write_text(content)
    lb = await start(config(), 1)
    assert await weights(lb) == {1: 1}


@pytest.mark.slow
async def test_addresses_outside_the_networks_and_beyond_the_limit_are_left_out(start):
    lb = await start(config(pool="max_servers 2"))
    lb.set_dns(NAME, "10.4.0.9", *addresses(3, 2, 1))
    await lb.advance(2)
    assert await weights(lb) == {1: 1, 2: 1}
    evidence = problems(lb)["dns_left_out"].evidence
    assert evidence == "10.3.0.3:8080 (beyond max_servers 2), 10.4.0.9:8080 (outside allowed_network)"
    lb.set_dns(NAME, "10.4.0.9")
    await lb.advance(60)
    assert await weights(lb) == {1: 1, 2: 1}
    await publish(lb, 1, 2)
    assert problems(lb) == {}


@pytest.mark.slow
async def test_max_removals_limits_shrinking_but_not_replacing(failing, start):
    lb = await start(config(pool="max_removals 20"), 1, 2, 3, 4, 5)
    for first in range(2, 7):  # one is added, then one is removed
        await publish(lb, *range(first - 1, first + 5))
        await publish(lb, *range(first, first + 5))
    await publish(lb, 11, 12, 13, 14, 15, seconds=700)
    assert sorted(await weights(lb)) == [11, 12, 13, 14, 15]
    await publish(lb, 15, seconds=700)
    assert sorted(await weights(lb)) == [12, 13, 14, 15]
    assert "dns_servers_kept" in problems(lb)
    failing.update((12, 13, 14))
    await lb.advance(20)
    assert (list(rows(lb)), problems(lb)) == ([15], {})


@pytest.mark.slow
@pytest.mark.parametrize(("ttl", "interval"), [(0, 2), (7, 7), (3600, 20)])
async def test_the_ttl_is_followed_between_floor_and_ceiling(start, monkeypatch, ttl, interval):
    lb = await start(config(pool="min_ttl 2\nmax_ttl 20"))
    times = []
    answer = lb.environment.dns.answer
    monkeypatch.setattr(
        lb.environment.dns, "answer", lambda question: times.append(lb.clock.now) or answer(question)
    )
    lb.set_dns(NAME, "10.3.0.1", ttl=ttl)
    await lb.advance(100)
    assert [round(later - earlier, 3) for earlier, later in zip(times[1:4], times[2:5], strict=True)] == [
        interval
    ] * 3


# ------------------------------------------------------------ SRV


@pytest.mark.slow
async def test_srv_gives_ports_weights_and_backups(failing, start):
    lb = await start(config(head=NAME, pool="weight 4"))
    records = [
        Srv("10.3.0.1", 81, 10, 5),
        Srv("10.3.0.2", 82, 10, 0),
        Srv("10.3.0.3", 83, 20),
        Srv("10.3.0.4", 84, 30, 9),
        Srv("10.3.0.5", 85, 30, 2),
    ]
    lb.set_dns(NAME, *records)
    await lb.advance(2)
    idle = {f"10.3.0.{number}:8{number}": 0 for number in (2, 3, 4, 5)}
    await lb.expect_service(SERVICE, {"10.3.0.1:81": 5, **idle})
    assert [str(each.config.target) for each in lb.checks("10.3.0.3:83")] == ["10.3.0.3:83"]
    failing.add(1)
    await lb.advance(3)
    assert [(await weights(lb))[number] for number in (3, 4)] == [4, 9]


@pytest.mark.slow
async def test_dr_leaves_out_a_record_with_another_port(start):
    lb = await start(config(head=NAME, method="DR"))
    lb.set_dns(NAME, Srv("10.3.0.1", 80), Srv("10.3.0.2", 8080), Srv("10.3.0.3", 0))
    await lb.advance(2)
    assert await weights(lb) == {1: 1}
    assert "10.3.0.2:8080 (DR cannot change the port)" in problems(lb)["dns_left_out"].evidence


@pytest.mark.slow
async def test_a_check_keeps_the_address_and_port_that_it_names(start):
    checks = "TCP_CHECK {\nconnect_port 80\n}\nTCP_CHECK {\nconnect_ip 10.9.0.9\n}"
    lb = await start(config(head=NAME, pool=checks))
    lb.set_dns(NAME, Srv("10.3.0.1", 81))
    await lb.advance(2)
    targets = [str(each.config.target) for each in lb.checks("10.3.0.1:81")]
    assert targets == ["10.3.0.1:80", "10.9.0.9:81", "10.3.0.1:81"]


@pytest.mark.slow
async def test_a_pool_of_ipv6(start):
    lb = await start(config().replace("192.0.2.10", "2001:db8::10").replace("10.3.0.0/16", "fd00::/64"))
    lb.set_dns(NAME, "fd00::1", "10.3.0.1")
    await lb.advance(2)
    await lb.expect_table({"TCP [2001:db8::10]:80": {"[fd00::1]:8080": 1}})


# ------------------------------------------------------------ reloads


@pytest.mark.slow
async def test_real_servers_stay_until_the_pool_that_replaces_them_is_up(start):
    static = re.sub(r"dns_pool .*\n.*\n.*\n", "real_server 10.3.0.1 8080 {\n", config())
    lb = await start(static)
    assert await lb.reload(config())
    await lb.advance(60)
    assert await weights(lb) == {1: 1}
    set_connections(lb, 1, 1)
    await publish(lb, 2, seconds=5)
    assert await weights(lb) == {1: 0, 2: 1}


@pytest.mark.slow
async def test_another_name_takes_over_without_a_gap(start):
    lb = await start(config(), 1)
    lb.events = []
    assert await lb.reload(config(head="green.service.consul 8080"))
    await lb.advance(30)
    assert await weights(lb) == {1: 1}
    lb.set_dns("green.service.consul", "10.3.0.2")
    await lb.advance(6)
    assert await weights(lb) == {2: 1}
    assert not [event for event in lb.events if event.kind == "quorum_lost"]


@pytest.mark.slow
async def test_a_reload_changes_the_settings_of_the_members_and_keeps_their_health(failing, start):
    failing.add(2)
    lb = await start(config(), 1, 2)
    assert await lb.reload(config(pool="weight 5"))
    assert await weights(lb) == {1: 5}
    assert lb.runtime.reloader.changes == (
        f"~ virtual_server 192.0.2.10 80 TCP: dns_pool {NAME} 8080: weight 1 -> 5",
    )


@pytest.mark.slow
async def test_narrower_networks_drain_a_server_even_without_dns(start):
    lb = await start(config(), 1, 200)
    lb.fail_dns(NAME)
    assert await lb.reload(config().replace("10.3.0.0/16", "10.3.0.0/25"))
    await lb.advance(5)
    assert await weights(lb) == {1: 1}


@pytest.mark.slow
async def test_a_deleted_pool_takes_its_servers_along_and_is_not_asked_for(start, tmp_path):
    lb = await start(config(), 1)
    lb.fail_dns(NAME)
    assert await lb.reload(re.sub(r"dns_pool .*\n.*\n.*\n", "real_server 10.3.0.9 8080 {\n", config()))
    assert await weights(lb) == {9: 1}
    await lb.advance(10)
    assert problems(lb) == {}
    assert not (tmp_path / "state/pools.json").exists()


async def test_changes_of_a_pool_are_no_reloads(start):
    vrrp = """
global_defs {
    notify_fifo /run/fifo
    fifo_write_vrrp_states_on_reload
}
vrrp_instance front {
    interface eth0
    virtual_router_id 1
    virtual_ipaddress {
        192.0.2.10
    }
}
"""
    lb = await start(vrrp + config(), 1)
    await lb.advance(10)
    await publish(lb, 2, 3, seconds=10)
    assert len([line for line in lb.fifo_lines["/run/fifo"] if "MASTER" in line]) == 1
    assert lb.balancer.statistics.reloads == 0
    assert [each.number for each in lb.runtime.history.generations.all()] == [1]


# ------------------------------------------------------------ the kit


async def test_the_kit_refuses_what_it_cannot_play(start):
    lb = await start(config())
    with pytest.raises(LookupError, match=NAME):
        lb.set_dns("shop.service.consol", "10.3.0.1")
    with pytest.raises(LookupError, match="SERVFAIL"):
        lb.fail_dns(NAME, "broken")
    with pytest.raises(ValueError, match="10.3.0"):
        lb.set_dns(NAME, "10.3.0")


async def test_real_checks_reach_the_backends_of_members(live_daemon, virtual_clock):
    lb = await live_daemon(config(), clock=virtual_clock)
    await publish(lb, 1, 2)
    await lb.backend("10.3.0.1:8080").refuse()
    await lb.advance(6)
    assert await weights(lb) == {2: 1}


@pytest.mark.slow
async def test_the_test_of_the_guide_passes(mock_daemon, tmp_path, monkeypatch):
    text = GUIDE.read_text()
    (tmp_path / "keepalived.conf").write_text(re.findall(r"(?ms)^```\n(virtual_server .*?)^```", text)[1])
    monkeypatch.chdir(tmp_path)
    names = {}
    exec(re.search(r"(?s)```python\n(.*?)```", text)[1], names)  # noqa: S102
    await names["test_a_pod_is_replaced_and_dns_fails"](mock_daemon)


def test_the_example_for_kubernetes_fits_the_grace_period_of_its_pods():
    cache_of_coredns = usual_grace = 30
    until_known = int(re.search(r"max_ttl (\d+)", GUIDE.read_text())[1]) + cache_of_coredns + 2
    _, deployment = yaml.safe_load_all((GUIDE.parents[1] / "examples/kubernetes/shop.yaml").read_text())
    pod = deployment["spec"]["template"]["spec"]
    hook = int(pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"][1])
    assert min(hook, deployment["spec"]["minReadySeconds"]) >= until_known
    assert pod["terminationGracePeriodSeconds"] >= hook + usual_grace
    assert f"terminationGracePeriodSeconds: {pod['terminationGracePeriodSeconds']}" in GUIDE.read_text()


@pytest.mark.slow
@pytest.mark.parametrize("has_answer", [True, False])
async def test_a_new_service_that_waits_for_dns_does_not_withdraw_the_address_of_another(
    mock_daemon, has_answer
):
    old = "bgp_announcer {\nprefix 192.0.2.0/24\n}\n"
    old += "virtual_server 192.0.2.10 443 {\nprotocol TCP\nlb_kind NAT\nlb_algo rr\n"
    old += "real_server 10.0.0.1 443 {\n}\n}\n"
    lb = await mock_daemon(old)
    await lb.advance(10)
    await lb.expect_announced("192.0.2.10")
    await lb.reload(old + config())  # the name does not exist yet
    states = set()
    for second in range(90):
        if has_answer and second == 5:
            lb.set_dns(NAME, *addresses(1))
        await lb.advance(1)
        states.update((await lb.announcements()).values())
    assert states == {"announced"}

"""The kit runs the packaged daemon, its commands, and clusters."""

import asyncio
import re
from pathlib import Path

import pytest

from keepalive_py.testing import ConfigError, MemoryDataplane, Options, run_daemon

VIP = "192.0.2.10"
WEB = f"TCP {VIP}:80"
A, B = "10.0.0.1:80", "10.0.0.2:80"
NODES = ("lb1", "lb2", "lb3")
SERVICE = """\
virtual_server 192.0.2.10 80 {
    protocol TCP
    lvs_sched wrr
    lvs_method DR
    delay_loop 2
    real_server 10.0.0.1 80 {
        weight 1
        TCP_CHECK {
        }
    }
    real_server 10.0.0.2 80 {
        lvs_method NAT
        TCP_CHECK {
        }
    }
}
"""
ANNOUNCER = "bgp_announcer {\n prefix 192.0.2.0/24\n}\n"
PEER = "peer switch {\naddress 10.1.1.1\nremote_as 65000\n}\n"
LOWERING = ANNOUNCER.replace("}", "routing_daemon bird\nlocal_as 65001\nrouter_id 10.1.1.2\n" + PEER + "}")
CLUSTER = """\
cluster {
    endpoint https://10.9.0.1:2379
    ca /etc/keepalive_py/etcd.pem
    certificate /etc/keepalive_py/node.pem
    key /etc/keepalive_py/node.key
    config_file /etc/keepalived/web.conf
    settle_time 1
}
"""


@pytest.fixture
async def cluster(mock_cluster, tmp_path):
    (tmp_path / "keepalived.conf").write_text(f"include /etc/keepalived/web.conf\n{LOWERING}{CLUSTER}")
    (tmp_path / "web.conf").write_text(SERVICE)
    cluster = await mock_cluster(tmp_path / "keepalived.conf", *NODES)
    await cluster.expect_holder(VIP, *NODES, within=30)
    return cluster


@pytest.mark.parametrize("end", ["stop", "kill"])
@pytest.mark.parametrize("options", [None, Options(max_removals=50)])
async def test_a_drain_survives(mock_daemon, end, options):
    lb = await mock_daemon(SERVICE, options=options)
    await lb.drain(A)
    await getattr(lb, end)()
    assert await lb.table() == ({WEB: {A: 0, B: 1}} if end == "stop" else {})
    await lb.start()
    await lb.advance(5)
    await lb.expect_service(WEB, {A: 0, B: 1})


async def test_a_restart_keeps_the_order_of_the_overrides(mock_daemon):
    lb = await mock_daemon(SERVICE)
    await lb.weight(B, 3)
    await lb.weight(A, 2)
    await lb.stop()
    await lb.start()
    listed = await lb.clock.run(lb.control.get("/v1/overrides"))
    assert [each["server"] for each in listed["overrides"]] == [B, A]


@pytest.mark.parametrize(
    ("arguments", "keeps_table", "keeps_drain"),
    [
        ({"packaged": False}, False, False),
        ({"options": Options(keep_table=False)}, False, True),
        ({"options": Options(state_directory="")}, True, False),
        ({"packaged": False, "options": Options(keep_table=True)}, True, False),
    ],
)
async def test_explicit_values_win(mock_daemon, arguments, keeps_table, keeps_drain):
    lb = await mock_daemon(SERVICE, **arguments)
    await lb.drain(A)
    await lb.stop()
    assert bool(await lb.table()) == keeps_table
    await lb.start()
    await lb.advance(5)
    await lb.expect_service(WEB, {A: 0 if keeps_drain else 1, B: 1})


@pytest.mark.parametrize(
    ("announcer", "later"), [(ANNOUNCER, {}), (LOWERING, {VIP: "draining"})], ids=["withdrawn", "lowered"]
)
async def test_a_stopped_node_announces_for_ten_seconds(mock_daemon, announcer, later):
    lb = await mock_daemon(SERVICE + announcer)
    await lb.advance(30)
    await lb.stop()
    await lb.advance(9)
    await lb.start()
    await lb.advance(5)
    await lb.expect_announced(VIP)
    await lb.stop()
    await lb.advance(9)
    await lb.expect_announced(VIP)
    await lb.advance(2)
    assert await lb.announcements() == later


@pytest.mark.parametrize(
    ("arguments", "scripts"),
    [({}, ["/bin/down"]), ({"packaged": False}, ["/bin/down"]), ({"options": Options(keep_table=True)}, [])],
)
async def test_a_stop_runs_the_scripts_of_omega_as_with_the_packages(mock_daemon, arguments, scripts):
    lb = await mock_daemon(SERVICE.replace("delay_loop 2", 'omega\nquorum_down "/bin/down"'), **arguments)
    await lb.advance(5)
    assert ("omega_ignored" in str(lb.runtime.backend.status()["problems"])) != bool(scripts)
    await lb.stop()
    assert lb.scripts == scripts


async def test_a_start_with_broken_files_fails_despite_a_saved_generation(mock_daemon):
    lb = await mock_daemon(SERVICE)
    await lb.stop()
    lb.config_file.unlink()
    with pytest.raises(ConfigError):
        await lb.start()


@pytest.mark.parametrize("stops", [False, True])
async def test_a_table_of_the_real_host_is_emptied_at_the_end(stops):
    dataplane = MemoryDataplane()
    dataplane.stands_in_because = "the test has no kernel"
    async with run_daemon(SERVICE, sockets=False, dataplane=dataplane) as lb:
        await lb.expect_service(WEB, {A: 1, B: 1})
        if stops:
            await lb.stop()
            lb.config_file.unlink()
        assert await dataplane.read()
    assert await dataplane.read() == {}


async def test_the_forwarding_method_of_each_server(mock_daemon):
    lb = await mock_daemon(SERVICE)
    assert await lb.forwarding() == {WEB: {A: "DR", B: "NAT"}}


@pytest.mark.parametrize("block", ["", CLUSTER], ids=["alone", "etcd"])
async def test_a_timed_override_ends_in_virtual_time(mock_daemon, block):
    lb = await mock_daemon(SERVICE + block)
    await lb.clock.run(lb.control.disable(A, seconds=120))
    await lb.advance(119)
    await lb.expect_service(WEB, {B: 1})
    await lb.advance(5)
    await lb.expect_service(WEB, {A: 1, B: 1})


async def test_a_command_reports_as_in_a_shell(mock_daemon, capsys):
    lb = await mock_daemon(SERVICE)
    assert "10.0.0.2" in (await lb.ctl("servers")).stdout
    wrong = await lb.ctl("drian")
    assert wrong.status == 2
    assert "did you mean `drain`" in wrong.stderr
    assert "drian" not in capsys.readouterr().err
    with pytest.raises(ValueError, match="real host"):
        await lb.ctl("clean-up")
    await lb.stop()
    assert "no daemon answers" in (await lb.ctl("status")).stderr


async def test_a_command_in_the_background_can_be_interrupted(mock_daemon):
    lb = await mock_daemon(SERVICE)
    command = lb.start_ctl("events", "--follow")
    await lb.advance(5)
    assert not command.done()
    command.cancel()
    with pytest.raises(asyncio.CancelledError):
        await command


async def test_a_wait_runs_out_in_virtual_time(cluster):
    cluster["lb2"].fail_etcd()
    began = cluster.clock.now
    result = await cluster["lb1"].ctl("drain", A, "--wait", "3s")
    assert (result.status, "not confirmed by lb2" in result.stderr) == (1, True)
    assert 3 <= cluster.clock.now - began < 5
    assert await cluster.reached(VIP, 80) == {"lb1": [B], "lb2": [A, B], "lb3": [B]}
    cluster["lb2"].recover_etcd()
    await cluster.advance(20)
    assert await cluster.reached(VIP) == dict.fromkeys(NODES, [B])


async def test_a_rollout_and_its_undo_change_only_the_files_of_the_nodes(cluster, tmp_path):
    lb1 = cluster["lb1"]
    assert (await lb1.ctl("cluster", "config", "put")).status == 0
    await lb1.ctl("config", "set", "weight", "7", "--server", A, "-f", str(lb1.config_file))
    for command, weight in (("put", 7), ("undo", 1)):
        result = await lb1.ctl("cluster", "config", command)
        assert result.status == 0, result
        for node in cluster:
            await node.expect_service(WEB, {A: weight, B: 1})
            assert f"weight {weight}" in node.config_file.with_name("web.conf").read_text()
        assert (tmp_path / "web.conf").read_text() == SERVICE


async def test_a_trial_with_vrrp_stays_off_the_real_network(mock_daemon):
    text = f"vrrp_instance V {{\ninterface eth0\nvirtual_router_id 7\nvirtual_ipaddress {{\n{VIP}\n}}\n}}\n"
    lb = await mock_daemon(SERVICE + text)
    await lb.advance(10)
    lb.config_file.write_text(SERVICE + text.replace("eth0", "eth0\npriority 120"))
    result = await lb.ctl("reload", "--trial", "2")
    assert result.status == 0, result
    assert not lb.environment.sandbox.refusals


async def test_clients_reach_what_the_faults_leave(cluster):
    cluster["lb1"].fail(A)
    await cluster["lb2"].kill()
    await cluster["lb3"].stop()
    assert await cluster.reached(VIP) == {"lb1": [A, B], "lb3": [A, B]}
    await cluster.advance(15)
    assert await cluster.reached(VIP) == {"lb1": [B]}
    assert await cluster.reached(VIP, 443) == {"lb1": []}
    assert (await cluster["lb1"].control.get("/v1/cluster"))["missing_nodes"] == ["lb2", "lb3"]
    await cluster["lb1"].kill()
    assert await cluster.reached(VIP) == {"lb3": [A, B]}, "the last resort"


async def test_a_full_disk_is_a_problem_of_its_node_alone(cluster):
    async def nodes_with_the_problem():
        problems = {node.name: await node.control.problems() for node in cluster}
        return [name for name in NODES if any(each.kind == "state_not_saved" for each in problems[name])]

    cluster["lb2"].fill_disk()
    assert (await cluster["lb1"].ctl("drain", A)).status == 0
    await cluster.advance(5)
    assert await nodes_with_the_problem() == ["lb2"]
    cluster["lb2"].recover_disk()
    await cluster.advance(70)
    assert await nodes_with_the_problem() == []


async def test_a_slow_disk_delays_a_command(cluster):
    cluster["lb1"].slow_disk(2)
    began = cluster.clock.now
    assert (await cluster["lb1"].ctl("drain", A)).status == 0
    assert cluster.clock.now - began >= 2


async def test_two_nodes_with_one_name_are_refused(mock_cluster):
    with pytest.raises(ValueError, match="lb1 and lb2 both have `node one`"):
        await mock_cluster(SERVICE + CLUSTER.replace("{", "{\nnode one"), "lb1", "lb2")


async def test_the_example_of_the_guide_passes(mock_cluster, monkeypatch):
    root = Path(__file__).parents[3]
    monkeypatch.chdir(root / "examples/platform")
    blocks = re.findall(r"(?s)```python\n(.*?)```", (root / "docs/testing-nodes.md").read_text())
    exec(next(block for block in blocks if "mock_cluster" in block), names := {"Path": Path})  # noqa: S102
    await names["test_a_node_without_etcd_misses_a_drain"](mock_cluster)


async def test_commands_read_and_edit_the_files_of_their_node(cluster):
    node = cluster["lb1"]
    assert (await node.ctl("config", "validate", node.config_file)).status == 0
    assert VIP in (await node.ctl("config", "export")).stdout
    assert (await node.ctl("config", "remove-server", A, "--service", f"{VIP}:80")).status == 0
    texts = [each.config_file.with_name("web.conf").read_text() for each in cluster]
    assert ["10.0.0.1" in text for text in texts] == [False, True, True]


async def test_a_healthy_node_can_be_drained(cluster):
    assert (await cluster["lb1"].ctl("cluster", "may-stop")).status == 0
    assert (await cluster["lb1"].ctl("drain", "--node", "--wait", "1m")).status == 0
    assert list(await cluster.reached(VIP)) == ["lb2", "lb3"]


async def test_the_age_of_a_vrrp_state_follows_the_virtual_clock(mock_daemon):
    address = "virtual_ipaddress {\n192.0.2.10\n}\n"
    lb = await mock_daemon(f"vrrp_instance V {{\ninterface eth0\nvirtual_router_id 5\n{address}}}\n")
    await lb.advance(300)
    assert " 4m 5" in (await lb.ctl("vrrp")).stdout


async def test_only_the_etcd_in_memory_can_be_cut_off(mock_daemon, scripted_server):
    server = await scripted_server("http")
    lb = await mock_daemon(f"{SERVICE}cluster {{\nendpoint http://127.0.0.1:{server.port}\n}}\n")
    with pytest.raises(RuntimeError, match="own etcd"):
        lb.fail_etcd()


async def test_a_drain_stays_on_the_node_if_the_etcd_is_real(mock_daemon, scripted_server):
    """This server is no etcd, so a write to it would fail."""
    server = await scripted_server("http")
    lb = await mock_daemon(f"{SERVICE}cluster {{\nendpoint http://127.0.0.1:{server.port}\n}}\n")
    await lb.drain(A)
    await lb.expect_service(WEB, {A: 0, B: 1})
    await lb.undrain(A)
    await lb.expect_service(WEB, {A: 1, B: 1})


@pytest.mark.parametrize(("take_out", "put_back"), [("drain", "undrain"), ("disable", "enable")])
async def test_the_calls_for_overrides_act_on_all_nodes_as_the_commands_do(cluster, take_out, put_back):
    await getattr(cluster["lb1"], take_out)(A)
    await cluster.advance(1)
    assert await cluster.reached(VIP) == {name: [B] for name in NODES}
    await getattr(cluster["lb2"], put_back)(A)
    await cluster.advance(5)
    assert await cluster.reached(VIP) == {name: [A, B] for name in NODES}

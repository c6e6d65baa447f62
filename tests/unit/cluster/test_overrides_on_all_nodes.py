"""What the commands of a deployment promise on each node of a cluster."""

import asyncio

import pytest

from keepalive_py.library import OverrideWarning
from keepalive_py.system.state_directory import StateDirectory

pytestmark = pytest.mark.slow

A, B = "10.0.0.1:80", "10.0.0.2:80"
VIP = "192.0.2.10"
CLUSTER = "cluster {\nendpoint http://127.0.0.1:1\n}\n"
BGP = "bgp_announcer {\nprefix 192.0.2.0/24\n}\n"
VRRP = (
    "vrrp_instance V {\ninterface eth0\nvirtual_router_id 7\n@lb1 priority 150\n@lb2 priority 100\n"
    f"virtual_ipaddress {{\n{VIP}\n}}\n}}\n"
)


def service(servers=(A, B), address=VIP, check="TCP_CHECK {\nretry 0\n}\n"):
    pool = "".join(f"real_server {server.replace(':', ' ')} {{\n{check}}}\n" for server in servers)
    return f"virtual_server {address} 80 {{\nname shop\nprotocol TCP\nlb_kind DR\ndelay_loop 6\n{pool}}}\n"


@pytest.fixture
def nodes(mock_cluster):
    async def start(text=""):
        cluster = await mock_cluster((text or service() + BGP) + CLUSTER, "lb1", "lb2")
        await cluster.advance(30)
        return cluster, cluster["lb1"], cluster["lb2"]

    return start


async def ctl(node, command, status=0):
    result = await node.ctl(*command.split())
    assert result.status == status, result
    return result.stdout + result.stderr


async def serving(node):
    return sorted(server for server, weight in (await node.table())[f"TCP {VIP}:80"].items() if weight)


def keys_in(node, prefix):
    return [key for key in node.environment.etcd.pairs if f"/default/{prefix}".encode() in key]


# ------------------------------------------------------------ two sets


async def test_a_local_weight_leaves_the_clusters_weight_0(nodes):
    cluster, lb1, _ = await nodes()
    await ctl(lb1, f"weight {A} 0")
    await ctl(lb1, f"weight {A} 1 --local --for 3", status=5)
    await cluster.advance(5)
    assert await serving(lb1) == [B]


async def test_a_local_end_hides_one_record_until_it_is_replaced(nodes):
    cluster, lb1, lb2 = await nodes()
    await ctl(lb1, f"drain {A} --reason job")
    await cluster.advance(1)
    await ctl(lb2, f"undrain {A} --reason job --local")
    await lb2.stop()
    await lb2.start()
    await cluster.advance(10)
    assert (await serving(lb1), await serving(lb2)) == ([B], [A, B])
    assert "drained (ended on lb2)" in await ctl(lb1, "overrides")
    await ctl(lb1, f"drain {A} --reason job")
    await cluster.advance(1)
    assert await serving(lb2) == [B]


async def test_the_overrides_of_one_node_are_seen_and_ended_on_another(nodes):
    cluster, lb1, lb2 = await nodes()
    await ctl(lb2, f"disable {A} --reason broken --local")
    await ctl(lb2, f"drain --vip {VIP} --reason test")
    await cluster.advance(5)
    assert f"{A} on lb2" in await ctl(lb1, "overrides")
    assert f"{VIP} on lb2" in await ctl(lb1, "overrides")
    assert f"only on lb2: {A}: disabled" in await ctl(lb1, "cluster status")
    assert f"enable {A} --reason broken" in await ctl(lb1, f"enable {A}", status=5)
    assert f"{A} on lb2: no longer disabled" in await ctl(lb1, f"enable {A} --reason broken")
    await cluster.advance(1)
    assert await serving(lb2) == [A, B]


async def test_a_node_that_returns_ends_only_its_earlier_overrides_and_only_once(nodes):
    cluster, lb1, lb2 = await nodes()
    lb2.fail_etcd()
    await ctl(lb2, f"weight {A} 7 --local")
    await ctl(lb2, f"drain {A} --local")
    await cluster.advance(20)
    await ctl(lb1, f"enable {A} {B}")
    await cluster.advance(600)
    await ctl(lb2, f"drain {B} --local --force")
    lb2.recover_etcd()
    await cluster.advance(10)
    await lb2.stop()
    await lb2.start()
    await cluster.advance(10)
    assert (await lb2.table())[f"TCP {VIP}:80"] == {A: 7, B: 0}
    await cluster.advance(130)
    assert keys_in(lb1, "ends/") == []


async def test_a_plain_enable_that_ends_the_clusters_drain_leaves_a_nodes_weight(nodes):
    cluster, lb1, lb2 = await nodes()
    await ctl(lb2, f"weight {A} 7 --local")
    await ctl(lb1, f"drain {A}")
    await ctl(lb1, f"enable {A}")
    await cluster.advance(2)
    assert (await lb2.table())[f"TCP {VIP}:80"][A] == 7


async def test_an_end_for_all_nodes_fails_without_etcd(nodes):
    _, lb1, _ = await nodes()
    await ctl(lb1, f"drain {A} --local")
    lb1.fail_etcd()
    assert "has ended on this node" in await ctl(lb1, f"undrain {A}", status=1)
    assert await serving(lb1) == [A, B]


async def test_a_name_that_gains_an_address_writes_nothing(nodes):
    cluster, lb1, lb2 = await nodes()
    await ctl(lb1, f"drain {A} --service shop")
    await cluster.advance(1)
    assert await lb2.reload(service() + service(address="192.0.2.11") + BGP + CLUSTER)
    assert (await lb2.table())["TCP 192.0.2.11:80"][A] == 0
    assert len(keys_in(lb1, "overrides/")) == 1
    await ctl(lb1, f"undrain {A} --service shop --wait 10s")
    assert (await lb2.table())["TCP 192.0.2.11:80"][A] == 1


async def test_a_full_disk_blocks_no_override_and_is_caught_up(nodes):
    cluster, lb1, _ = await nodes()
    lb1.fill_disk()
    assert "not saved" in await ctl(lb1, f"drain {A} --local")
    assert await serving(lb1) == [B]
    lb1.recover_disk()
    await cluster.advance(70)
    await lb1.kill()
    await lb1.start()
    assert await serving(lb1) == [B]


async def test_the_end_of_a_timed_drain_of_the_node_is_an_event(nodes):
    cluster, lb1, _ = await nodes()
    await ctl(lb1, "drain --node --for 3")
    await cluster.advance(5)
    assert "Drain of the node expired" in await ctl(lb1, "events")


# ------------------------------------------------------------ the last server


@pytest.mark.parametrize("cause", ["check", "override"])
async def test_the_guard_names_the_node_that_would_be_left_without_a_server(nodes, cause):
    cluster, lb1, lb2 = await nodes()
    if cause == "check":
        lb2.fail(A)
    else:
        await ctl(lb2, f"disable {A} --local")
    await cluster.advance(10)
    assert f"[{VIP}]:tcp:80 on lb2" in await ctl(lb1, f"drain {B}", status=1)
    await ctl(lb1, f"drain {B} --local")


@pytest.mark.parametrize("why", ["backup", "drained", "missing", "other servers"])
async def test_the_guard_leaves_out_a_node_without_clients_or_of_unknown_state(nodes, why):
    cluster, lb1, lb2 = await nodes(service() + (VRRP if why == "backup" else BGP))
    lb2.fail(A)
    if why == "drained":
        await ctl(lb2, "drain --node")
    elif why == "missing":
        await lb2.kill()
    elif why == "other servers":
        assert await lb2.reload(service((A, B, "10.0.0.3:80")) + BGP + CLUSTER)
    await cluster.advance(15)
    await ctl(lb1, f"drain {B}")


@pytest.mark.parametrize("recovers", [True, False])
async def test_the_guard_waits_for_a_server_whose_override_has_just_ended(nodes, recovers):
    cluster, lb1, lb2 = await nodes()
    await ctl(lb1, f"drain {A}")
    lb2.fail(A)
    await cluster.advance(10)
    await ctl(lb1, f"undrain {A}")
    drain = lb1.start_ctl("drain", B)
    await cluster.advance(3)
    assert not drain.done()
    if recovers:
        lb2.recover(A)
    await cluster.advance(8)
    assert drain.result().status == (0 if recovers else 1)
    assert await serving(lb2) == ([A] if recovers else [B])


# ------------------------------------------------------------ the return


@pytest.mark.parametrize("is_drained", [True, False])
async def test_a_wait_counts_only_new_checks_on_every_node(nodes, is_drained):
    _, lb1, lb2 = await nodes()
    if is_drained:
        await ctl(lb1, f"drain {A}")
    lb2.fail(A)  # its last check has passed
    assert f"on lb2, {A} of [{VIP}]:tcp:80: TCP_CHECK fails" in await ctl(lb1, f"undrain {A} --wait 4s", 1)
    assert await serving(lb1) == [A, B]
    lb2.recover(A)
    assert "the checks have passed" in await ctl(lb1, f"undrain {A} --wait 4s")
    assert await serving(lb2) == [A, B]


@pytest.mark.parametrize("command", [f"undrain {A} --wait 3s", f"undrain {A}"])
async def test_a_returning_server_passes_all_its_urls_without_their_intervals(nodes, command):
    check = "HTTP_GET {\nretry 0\nurl {\npath /a\n}\nurl {\npath /b\n}\n}\n"
    cluster, lb1, lb2 = await nodes(service(check=check).replace("delay_loop 6", "delay_loop 20") + BGP)
    await ctl(lb1, f"drain {A}")
    lb2.fail(A)
    await cluster.advance(45)
    lb2.recover(A)
    await ctl(lb1, command)
    await ctl(lb1, f"drain {B}")
    assert A in await serving(lb2)


async def test_a_wait_needs_a_node_also_while_none_announces_the_address(nodes):
    cluster, lb1, _ = await nodes(service([A]) + BGP)
    cluster.fail(A)
    await cluster.advance(30)
    await ctl(lb1, f"enable {A} --wait 5s", status=1)


async def test_a_wait_names_a_node_that_it_has_lost(nodes):
    cluster, lb1, lb2 = await nodes()
    lb2.fail(A)
    wait = lb1.start_ctl("undrain", A, "--wait", "1m")
    await cluster.advance(2)
    lb2.fail_etcd()
    await cluster.advance(20)
    assert wait.result().status == 0
    assert "not verified on lb2, which is missing" in wait.result().stdout
    assert "the checks have passed" not in wait.result().stdout


async def test_a_wait_names_what_it_leaves_out(nodes):
    cluster, lb1, _ = await nodes(service() + service(["10.0.0.3:80"], "192.0.2.11", check="") + BGP)
    await ctl(lb1, f"disable {A} --reason repair")
    await ctl(lb1, f"drain {A} 10.0.0.3 --reason job --force")
    cluster.fail(A)
    output = await ctl(lb1, f"undrain {A} 10.0.0.3 --reason job --wait 1m")
    assert "is kept out by another override (disable by" in output
    assert "10.0.0.3:80 of [192.0.2.11]:tcp:80 has no check" in output


async def test_the_library_waits_for_the_return(nodes):
    cluster, lb1, lb2 = await nodes()

    async def job():
        async with lb1.control.drained(A, wait=10, wait_back=5):
            lb2.fail(A)

    with pytest.raises(TimeoutError, match="on lb2"):
        await cluster.clock.run(job())
    assert "no overrides" in await ctl(lb1, "overrides")
    await ctl(lb1, f"disable {A} --reason repair")
    with pytest.warns(OverrideWarning) as warnings:
        await cluster.clock.run(job())
    assert any("not awaited" in str(each.message) for each in warnings)


# ------------------------------------------------------------ a missing node


async def test_a_missing_node_stops_a_wait_until_it_is_forgotten(nodes):
    cluster, lb1, lb2 = await nodes()
    await lb2.kill()
    await cluster.advance(60)
    assert "keepalive-ctl cluster forget lb2" in await ctl(lb1, f"drain {A} --wait 5s", status=1)
    assert await serving(lb1) == [B]
    await ctl(lb1, f"undrain {A} --wait 5s")
    await ctl(lb1, "cluster forget lb2")
    await ctl(lb1, f"drain {A} --wait 5s")


@pytest.mark.parametrize(("on_stop", "status"), [("as_table", 0), ("withdraw", 0), ("keep", 1)])
async def test_a_stopped_node_counts_until_its_routes_have_given_way(nodes, on_stop, status):
    cluster, lb1, lb2 = await nodes(service() + BGP.replace("}", f"on_stop {on_stop}\n}}"))
    await lb2.stop()
    await ctl(lb1, f"drain {A} --wait 5s", status=1)
    await ctl(lb1, f"drain {A} --wait 20s", status)
    await lb2.start()
    await cluster.advance(5)
    lb2.fail_etcd()
    await cluster.advance(30)
    await ctl(lb1, f"drain {A} --wait 5s", status=1)


async def test_a_drained_node_does_not_count_until_its_drain_expires(nodes):
    cluster, lb1, lb2 = await nodes()
    await ctl(lb2, "drain --node --for 5m --wait 1m")
    await cluster.advance(4)
    lb2.fail_etcd()
    await cluster.advance(15)
    await ctl(lb1, f"drain {A} --wait 5s")
    await cluster.advance(300)
    await ctl(lb1, f"drain {A} --wait 5s", status=1)


@pytest.mark.parametrize(("lost", "asked", "status"), [("lb2", "lb1", 0), ("lb1", "lb2", 1)])
async def test_a_missing_node_counts_unless_a_live_one_is_master(nodes, lost, asked, status):
    cluster, _, _ = await nodes(service() + VRRP)
    cluster[lost].fail_etcd()
    await cluster.advance(15)
    await ctl(cluster[asked], f"drain {A} --wait 5s", status)


async def with_shared_file(mock_cluster, tmp_path):
    shared = "config_file /etc/keepalived/web.conf\nsettle_time 1\n}"
    main = tmp_path / "etc" / "keepalived.conf"
    main.parent.mkdir()
    main.write_text("include /etc/keepalived/web.conf\n" + BGP + CLUSTER.replace("}", shared))
    main.with_name("web.conf").write_text(service() + service(address="192.0.2.11"))
    cluster = await mock_cluster(main, "lb1", "lb2")
    await cluster.advance(30)
    await ctl(cluster["lb1"], "cluster config put")
    return cluster, *cluster


async def test_a_removal_also_fails_when_it_is_repeated(mock_cluster, tmp_path):
    cluster, lb1, lb2 = await with_shared_file(mock_cluster, tmp_path)
    lb2.fail_etcd()
    await cluster.advance(30)
    checkout = tmp_path / "checkout"
    checkout.mkdir()
    (checkout / "web.conf").write_text(service())
    for _ in range(2):
        assert "cluster forget lb2" in await ctl(lb1, f"cluster config put {checkout} --yes", status=1)
    await ctl(lb1, "cluster forget lb2")
    assert "has these files already" in await ctl(lb1, f"cluster config put {checkout} --yes")


async def test_a_removal_from_the_files_of_a_node_also_fails_when_it_is_repeated(mock_cluster, tmp_path):
    cluster, lb1, lb2 = await with_shared_file(mock_cluster, tmp_path)
    lb2.fail_etcd()
    await cluster.advance(30)
    lb1.config_file.with_name("web.conf").write_text(service())
    for _ in range(3):
        assert "cluster forget lb2" in await ctl(lb1, "cluster config put --yes", status=1)
    await ctl(lb1, "cluster forget lb2")
    await ctl(lb1, "cluster config put --yes")


@pytest.mark.parametrize("is_checkout", [False, True])
async def test_a_repeated_removal_passes_beside_a_node_that_has_taken_it(mock_cluster, tmp_path, is_checkout):
    cluster, lb1, lb2 = await with_shared_file(mock_cluster, tmp_path)
    directory = tmp_path / "checkout" if is_checkout else lb1.config_file.parent
    directory.mkdir(exist_ok=True)
    (directory / "web.conf").write_text(service())
    command = f"cluster config put --yes {directory if is_checkout else ''}"
    await ctl(lb1, command)
    await lb2.kill()
    await cluster.advance(30)
    await ctl(lb1, command)


@pytest.mark.parametrize("is_drained", [False, True])
async def test_a_removal_fails_beside_a_node_with_lowered_routes(mock_cluster, tmp_path, is_drained):
    cluster, lb1, lb2 = await with_shared_file(mock_cluster, tmp_path)
    if is_drained:
        await ctl(lb2, "drain --node --wait 1m")
    await lb2.stop()
    await cluster.advance(30)
    lb1.config_file.with_name("web.conf").write_text(service())
    output = await ctl(lb1, "cluster config put --yes", status=0 if is_drained else 1)
    assert ("cluster forget lb2" in output) != is_drained
    assert "TCP 192.0.2.11:80" not in await lb1.table()
    await ctl(lb1, "cluster config undo")


# ------------------------------------------------------------ many servers


def many(count):
    return [f"10.1.{number // 250}.{number % 250 + 1}:80" for number in range(count)]


@pytest.mark.release  # too long for CI
async def test_one_command_takes_a_thousand_servers(nodes):
    servers = many(1000)
    _, lb1, lb2 = await nodes(service([A, *servers], check="") + BGP)
    revision = lb1.environment.etcd.revision
    await ctl(lb1, f"drain {' '.join(servers)} --for 1h --wait 1m")
    assert await serving(lb2) == [A]
    await ctl(lb1, f"undrain {' '.join(servers)} --wait 1m")
    assert len(await serving(lb2)) == 1001
    assert lb1.environment.etcd.revision - revision < 100


async def test_a_node_publishes_no_more_overrides_than_etcd_takes(nodes):
    servers = many(300)
    cluster, lb1, lb2 = await nodes(service([A, *servers], check="") + BGP)
    await ctl(lb2, f"drain {' '.join(servers)} --local --reason {'x' * 1000}")
    await cluster.advance(2)
    assert "more overrides of its own than it publishes" in await ctl(lb1, "cluster status")
    await ctl(lb1, f"undrain {' '.join(servers)} --reason {'x' * 1000}")
    assert len(await serving(lb2)) == 301


async def test_a_burst_through_etcd_shares_its_writes(nodes, monkeypatch):
    servers = many(40)
    cluster, lb1, lb2 = await nodes(service([A, *servers], check="") + BGP)
    writes = []
    write = StateDirectory.write

    def counted(directory, name, content):
        if "lb2" in directory.path:
            writes.append(name)
        return write(directory, name, content)

    monkeypatch.setattr(StateDirectory, "write", counted)
    lb2.slow_disk(0.5)
    drains = asyncio.gather(*(lb1.control.drain(server, force=True) for server in servers))
    await cluster.advance(1)
    assert drains.done()
    assert await serving(lb2) == [A]
    await cluster.advance(10)
    assert 0 < writes.count("overrides.json") <= 3
    assert 0 < writes.count("cluster_orders.json") <= 3

"""Overrides for all nodes, with a real etcd that fails, returns, and is restored from a backup."""

from __future__ import annotations

import asyncio
import re
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle
from pathlib import Path

import pytest
from lab import job_mix
from lab.cluster_nodes import SERVERS, Node, Nodes
from lab.etcd import Etcd
from until import until

from keepalive_py.client.api import RequestRejected
from keepalive_py.client.blocking import Client
from keepalive_py.cluster.etcd import EtcdError

A, B = "10.0.0.1:80", "10.0.0.2:80"


async def wait_tables(nodes: Sequence[Node], expected: Mapping[str, int], within: float = 10.0) -> float:
    """Wait until all nodes have this table, and return the seconds that it took."""
    start = time.monotonic()
    while tables := [table for node in nodes if (table := await node.table()) != expected]:
        assert time.monotonic() - start < within, tables
        await asyncio.sleep(0.01)
    return time.monotonic() - start


@pytest.mark.parametrize("etcd", [3], indirect=True)
async def test_etcd_dies_member_by_member_and_returns(cluster: list[Node], etcd: Etcd) -> None:
    first, *others = cluster
    assert await first.ctl("drain", "10.0.0.1", "--reason", "new disk") == 0
    assert await wait_tables(cluster, {A: 0, B: 1}) < 1
    tables: list[Mapping[str, int]] = []
    recorders = [asyncio.create_task(record_tables(node, tables)) for node in (first, others[1])]
    for number in range(3):
        etcd.kill(number)
        await asyncio.sleep(0.5)
    assert await others[0].ctl("undrain", "10.0.0.1", "--reason", "new disk") == 1  # no etcd
    assert await others[0].ctl("weight", "10.0.0.2", "5", "--local") == 0
    await wait_tables(cluster[1:2], {A: 0, B: 5}, within=0)
    etcd.start()
    await until(lambda: not any(node.membership.status()["error"] for node in cluster))
    for recorder in recorders:
        recorder.cancel()
    assert tables == [{A: 0, B: 1}]
    assert await others[1].ctl("undrain", "10.0.0.1", "--reason", "new disk") == 0
    await wait_tables([first, others[1]], {A: 1, B: 1})
    await wait_tables(others[:1], {A: 1, B: 5})


@pytest.mark.parametrize("etcd", [3], indirect=True)
async def test_a_node_that_was_cut_off_applies_no_outdated_override(nodes: Nodes, etcd: Etcd) -> None:
    """The only member that it can reach dies, and returns with the data of before."""
    others = [await nodes.start(name) for name in ("lvs2", "lvs3")]
    urls, etcd.urls = etcd.urls, etcd.urls[:1]
    cut_off = await nodes.start("lvs1")
    etcd.urls = urls
    assert await others[0].ctl("drain", "10.0.0.1") == 0
    await wait_tables([cut_off, *others], {A: 0, B: 1})
    tables: list[Mapping[str, int]] = []
    recorder = asyncio.create_task(record_tables(cut_off, tables))
    etcd.kill(0)
    deadline = time.monotonic() + 20
    while await others[0].ctl("undrain", "10.0.0.1") != 0:  # the two others may have to elect a leader
        assert time.monotonic() < deadline
    await wait_tables(others, {A: 1, B: 1})  # or the next drain would leave no server
    assert await others[1].ctl("drain", "10.0.0.2") == 0
    assert await others[1].ctl("undrain", "10.0.0.2") == 0
    assert await others[0].ctl("weight", "10.0.0.1", "5") == 0
    await wait_tables(others, {A: 5, B: 1})
    etcd.start(0)
    await until(lambda: tables[-1] == {A: 5, B: 1})
    recorder.cancel()
    assert tables == [{A: 0, B: 1}, {A: 5, B: 1}]


async def record_tables(node: Node, tables: list[Mapping[str, int]]) -> None:
    """Append each table that the node has."""
    while True:
        table = await node.table()
        if not tables or tables[-1] != table:
            tables.append(table)
        await asyncio.sleep(0.001)


async def test_a_node_that_was_away_gets_what_changed(cluster: list[Node], nodes: Nodes) -> None:
    assert await cluster[0].ctl("drain", "10.0.0.1") == 0
    await wait_tables(cluster, {A: 0, B: 1})
    await nodes.stop("lvs3")
    assert await cluster[0].ctl("undrain", "10.0.0.1") == 0
    assert await cluster[0].ctl("disable", "10.0.0.2") == 0
    again = await nodes.start("lvs3", more="    start_timeout 30\n")
    assert await again.table() == {A: 1}


async def test_the_last_known_state_survives_a_restart_without_etcd(
    cluster: list[Node], nodes: Nodes, etcd: Etcd
) -> None:
    assert await cluster[0].ctl("drain", "10.0.0.1") == 0
    await wait_tables(cluster, {A: 0, B: 1})
    etcd.stop()
    await nodes.stop("lvs3")
    again = await nodes.start("lvs3", more="    start_timeout 0.1\n")
    assert await again.table() == {A: 0, B: 1}


async def test_an_old_backup_brings_no_old_overrides(cluster: list[Node], etcd: Etcd, tmp_path: Path) -> None:
    assert await cluster[0].ctl("drain", "10.0.0.1") == 0
    backup = tmp_path / "backup"
    etcd.control("snapshot", "save", str(backup)).check_returncode()
    assert await cluster[0].ctl("undrain", "10.0.0.1") == 0
    assert await cluster[0].ctl("weight", "10.0.0.2", "7", "--reason", "more memory") == 0
    await wait_tables(cluster, {A: 1, B: 7})
    etcd.stop()
    etcd.restore(backup)
    etcd.start()
    etcd.wait_ready()
    keys = ""
    deadline = time.monotonic() + 20
    while "repaired" not in keys or re.findall("web/overrides/(.+)", keys) != ["10.0.0.2"]:
        assert time.monotonic() < deadline, keys
        await wait_tables(cluster, {A: 1, B: 7}, within=0)
        keys = etcd.control("get", "--prefix", "--keys-only", "/keepalive_py/").stdout
        await asyncio.sleep(0.1)
    assert await cluster[1].ctl("enable", "10.0.0.2", "--reason", "more memory") == 0
    await wait_tables(cluster, {A: 1, B: 1})


async def test_any_client_of_etcd_may_write_them(cluster: list[Node], etcd: Etcd) -> None:
    etcd.control("put", "/keepalive_py/web/overrides/10.0.0.1", '{"action": "drain", "by": "deploy"}')
    await wait_tables(cluster, {A: 0, B: 1})
    etcd.control("put", "/keepalive_py/web/overrides/10.0.0.2", "rubbish")
    etcd.control("del", "/keepalive_py/web/overrides/10.0.0.1")
    await wait_tables(cluster, {A: 1, B: 1})


async def test_a_full_etcd_still_ends_drains(nodes, etcd, capsys):
    both = [await nodes.start(name, SERVERS + "bgp_announcer { }\n") for name in ("lvs1", "lvs2")]
    assert await both[0].ctl("drain", "10.0.0.1") == await both[0].ctl("drain", "--node") == 0
    await wait_tables(both, {A: 0, B: 1})
    gateway = both[0].membership._gateway
    (member,) = (await gateway.call("cluster/member/list", {}))["members"]
    await gateway.call(
        "maintenance/alarm", {"action": "ACTIVATE", "memberID": member["ID"], "alarm": "NOSPACE"}
    )
    assert await both[0].ctl("weight", "10.0.0.2", "5") == 1
    assert "etcdctl alarm disarm" in capsys.readouterr().err
    assert await both[1].ctl("undrain", "10.0.0.1") == await both[0].ctl("undrain", "--node") == 0
    await wait_tables(both, {A: 1, B: 1})
    await until(lambda: both[1].membership.status()["maintenance"] is None)
    etcd.control("alarm", "disarm").check_returncode()
    record = "/keepalive_py/web/orders/overrides/10.0.0.1"
    await until(lambda: '"value": null' in etcd.control("get", record).stdout)


@pytest.mark.parametrize("where", [(), ("--local",)], ids=["shared", "local"])
async def test_a_deployment_on_one_node_leaves_the_disable_of_another(
    cluster: list[Node], where: tuple[str, ...]
) -> None:
    operator, deployment, _ = cluster
    disabled = cluster[:1] if where else cluster
    assert await operator.ctl("disable", "10.0.0.1", "--reason", "corrupt disk", *where) == 0
    assert await deployment.ctl("drain", "10.0.0.1", "--reason", "deployment", "--wait", "60") == 0
    assert await deployment.ctl("undrain", "10.0.0.1", "--reason", "deployment") == 0
    overrides = [node.daemon.balancer.overrides.overrides for node in cluster]
    await until(lambda: not any(each.reason == "deployment" for known in overrides for each in known))
    await wait_tables(disabled, {B: 1}, within=0)
    assert await operator.ctl("enable", "10.0.0.1", "--reason", "corrupt disk") == 0
    await wait_tables(cluster, {A: 1, B: 1})


async def test_undrain_asks_etcd_for_what_this_node_does_not_show(cluster, monkeypatch):
    first, second, _ = cluster
    assert await first.ctl("drain", A, "--reason", "job") == 0
    assert await first.ctl("drain", A, "--reason", "job", "--local") == 0
    assert await first.ctl("undrain", A, "--reason", "job") == 0
    await wait_tables(cluster, {A: 1, B: 1})
    monkeypatch.setattr(second.membership._follower, "_apply", lambda *_, **__: asyncio.Event().wait())
    assert await first.ctl("drain", A) == 0
    assert await second.ctl("undrain", A) == 0
    await wait_tables([first], {A: 1, B: 1})


async def test_a_short_drain_for_all_nodes_leaves_the_longer_one_of_a_node(cluster):
    first, second, _ = cluster
    assert await first.ctl("drain", A, "--local") == 0
    assert await second.ctl("drain", A, "--for", "1s") == 0
    await wait_tables([second], {A: 1, B: 1})
    await until(lambda: not any(each.cluster for each in first.daemon.balancer.overrides.overrides))
    await wait_tables([first], {A: 0, B: 1}, within=0)


async def test_an_error_names_the_servers_that_were_written_before_it(cluster, monkeypatch, capsys):
    mutation_log = cluster[0].membership._mutation_log
    change_all = mutation_log.change_all

    async def fail_for_b(choices, *more):
        if f"overrides/{B}" in choices:
            raise EtcdError("it is gone")
        return await change_all(choices, *more)

    monkeypatch.setattr(mutation_log, "change_all", fail_for_b)
    monkeypatch.setattr("keepalive_py.cluster.membership.MAX_CHANGES", 1)
    assert await cluster[0].ctl("weight", A, B, "5") == 1
    assert f"changed before that: the first 1, up to {A}\n" in capsys.readouterr().err
    await wait_tables(cluster, {A: 5, B: 1})


@pytest.mark.parametrize("seed", range(3))
async def test_no_job_ends_what_another_has_taken_out(nodes, seed):
    cluster = [await nodes.start(name, job_mix.CONFIG) for name in ("lvs1", "lvs2")]
    await job_mix.play(seed, [node.daemon for node in cluster])


async def test_a_covered_override_has_no_lease_that_could_end_it(cluster: list[Node], etcd: Etcd) -> None:
    assert await cluster[0].ctl("weight", "10.0.0.1", "5", "--reason", "small") == 0
    assert await cluster[1].ctl("drain", "10.0.0.1", "--reason", "deployment", "--for", "1h") == 0
    stored = etcd.control("get", "/keepalive_py/web/overrides/10.0.0.1", "--write-out", "fields").stdout
    assert '"Lease" : 0\n' in stored


@pytest.mark.parametrize("asked", [(0, 0), (0, 1)], ids=["one node", "two nodes"])
async def test_of_two_drains_at_once_one_leaves_the_last_server(cluster, asked, capsys):
    statuses = await asyncio.gather(
        *(cluster[i].ctl("drain", rs) for i, rs in zip(asked, (A, B), strict=True))
    )
    assert sorted(statuses) == [0, 1]
    assert "no server would be left" in capsys.readouterr().err
    await wait_tables(cluster, dict(zip((A, B), statuses, strict=True)))


async def test_a_node_that_lags_behind_etcd_keeps_the_last_server(cluster, monkeypatch, capsys):
    first, second, _ = cluster
    monkeypatch.setattr(second.membership._follower, "_apply", lambda *_, **__: asyncio.Event().wait())
    assert await first.ctl("drain", A) == 0
    assert await second.ctl("disable", B) == 1
    assert "no server would be left" in capsys.readouterr().err
    assert await second.ctl("disable", B, "--force") == 0
    await wait_tables([first], {A: 0})


async def test_a_node_that_has_missed_an_undrain_keeps_the_last_server(cluster, monkeypatch, capsys):
    first, second, _ = cluster
    assert await first.ctl("drain", A) == 0
    await wait_tables(cluster, {A: 0, B: 1})
    monkeypatch.setattr(second.membership._follower, "_apply", lambda *_, **__: asyncio.Event().wait())
    assert await first.ctl("undrain", A) == 0
    assert await first.ctl("drain", B) == 0
    assert await second.ctl("drain", A) == 1
    assert "no server would be left" in capsys.readouterr().err


@pytest.mark.parametrize("server", ["2001:db8::{}", "[2001:db8::{}]:80"])
async def test_two_drains_at_once_leave_a_server_with_ipv6(nodes, server):
    config = SERVERS.replace("192.0.2.", "2001:db8:1::").replace("10.0.0.", "2001:db8::")
    cluster = {number: await nodes.start(f"lvs{number}", config) for number in (1, 2)}
    drains = (node.ctl("drain", server.format(number)) for number, node in cluster.items())
    assert sorted(await asyncio.gather(*drains)) == [0, 1]


async def test_of_many_drains_at_once_only_the_last_is_refused(nodes):
    servers = [f"10.0.0.{number}" for number in range(1, 25)]
    more = "".join(f"real_server {server} 80 {{ weight 1 }}\n" for server in servers[2:])
    cluster = [await nodes.start(f"lvs{n}", SERVERS.removesuffix("}\n") + more + "}\n") for n in range(3)]
    clients = cycle(Client(str(node.directory / "control.sock")) for node in cluster)

    def drain(client, server):
        try:
            client.post("/v1/overrides", action="drain", server=server)
        except RequestRejected as error:
            return error.code
        return "drained"

    with ThreadPoolExecutor(len(servers)) as pool:
        results = await asyncio.to_thread(lambda: list(pool.map(drain, clients, servers)))
    assert Counter(results) == {"drained": len(servers) - 1, "would-empty": 1}

"""A registration changes its pool and nothing else, and lost leases do not drain a healthy pool."""

import asyncio
import errno
import json
import socket
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs
from until import until

from keepalive_py.cluster import registrations
from keepalive_py.daemon.reload.history import load_at_start
from keepalive_py.dataplane.interface import Counters
from keepalive_py.dataplane.memory import MemoryDataplane
from keepalive_py.health.decision import shown
from keepalive_py.health.events import QuorumGained, QuorumLost
from keepalive_py.health.verdict import Reason
from keepalive_py.net import Endpoint, parse_address
from keepalive_py.plan.steps import DeleteDestination
from keepalive_py.system import state_directory
from keepalive_py.system.saved_pools import read_registered

KEYS = "/keepalive_py/web/servers/"
SERVICE = "virtual_server 192.0.2.%d 80 {\n lb_kind NAT\n protocol TCP\n lb_algo wrr\n delay_loop 0.2\n%s}\n"
INCLUDE = "include state/registered/%s.conf\n"
LOOP = "{%% for s in registered.%s %%}\nreal_server {{ s.address }} {{ s.port }} {\n}\n{%% endfor %%}\n"


@pytest.fixture
def port():
    """All addresses of the loopback are healthy servers."""
    with socket.create_server(("", 0), backlog=4096) as server:
        yield server.getsockname()[1]


def pools(node):
    services = node.daemon.runtime.running.config.virtual_servers
    return [[rs.endpoint.address.packed[-1] for rs in vs.real_servers] for vs in services]


def weights(dataplane):
    servers = (server for entry in dataplane.table().values() for server in entry.destinations.values())
    return {server.endpoint.address.packed[-1]: server.weight for server in servers}


def record_events(node):
    """Return the list that gets the further events of the health state."""
    balancer, events = node.daemon.balancer, []
    handle = balancer.handle_events

    def record(new):
        events.extend(new)
        handle(new)

    balancer.handle_events = record
    return events


def problems(node):
    return [problem.kind for problem in node.membership.problems()]


def grant(etcd):
    return f"{json.loads(etcd.control('lease', 'grant', '600', '-w', 'json').stdout)['ID']:x}"


async def start(nodes, form, *names):
    """The files of the pools do not exist at the first start."""
    text = "".join(SERVICE % (number, form % name) for number, name in enumerate(names, 10))
    return await nodes.start("lvs1", text, is_template=form is LOOP, strict=False)


@pytest.mark.parametrize("form", [INCLUDE, LOOP], ids=["include", "template"])
async def test_an_empty_pool_a_bad_server_and_an_edit_do_not_concern_other_pools(nodes, etcd, port, form):
    for name in ("shop/127.0.0.1", "test/127.0.0.9"):
        etcd.control("put", f"{KEYS}{name}:{port}", "{}")
    node = await start(nodes, form, "shop", "test")
    await until(lambda: pools(node) == [[1], [9]])
    await until(lambda: all(service.quorum_up for service in node.daemon.runtime.balancer.services))
    options = node.daemon.runtime.options
    with open(options.template or options.config_file, "a") as file:  # noqa: ASYNC230
        file.write(SERVICE % (99, "real_server 127.0.0.99 1 {\n}\n"))
    etcd.control("del", f"{KEYS}test/127.0.0.9:{port}")
    await until(lambda: pools(node) == [[1], []])
    assert [service.quorum_up for service in node.daemon.runtime.balancer.services] == [True, False]
    etcd.control("put", f"{KEYS}test/[::1]:{port}", "{}")  # NAT cannot change the family
    await until(lambda: problems(node) == ["pool_refused"])
    etcd.control("put", f"{KEYS}shop/127.0.0.2:{port}", "{}")
    await until(lambda: pools(node) == [[1, 2], []])
    etcd.control("del", f"{KEYS}test/[::1]:{port}")
    await until(lambda: problems(node) == [])
    assert await node.ctl("reload") == 0
    assert pools(node) == [[1, 2], [], [99]]
    await nodes.stop()
    node = await start(nodes, form, "shop", "test")
    assert [service.quorum_up for service in node.daemon.runtime.balancer.services] == [True, False]


FORMS = pytest.mark.parametrize("form", [INCLUDE, LOOP], ids=["include", "template"])


def edit(node, old, new):
    options = node.daemon.runtime.options
    path = Path(options.template or options.config_file)
    path.write_text(path.read_text().replace(old, new))


@FORMS
async def test_a_refused_pool_blocks_neither_a_reload_nor_the_start(nodes, etcd, port, form):
    etcd.control("put", f"{KEYS}shop/127.0.0.1:{port}", "{}")
    node = await start(nodes, form, "shop")
    await until(lambda: pools(node) == [[1]])
    etcd.control("put", f"{KEYS}shop/[::1]:{port}", "{}")
    await until(lambda: problems(node) == ["pool_refused"])
    edit(node, "wrr", "rr")
    assert (await node.ctl("reload"), pools(node)) == (0, [[1]])
    await nodes.stop()
    node = await start(nodes, form, "shop")
    assert pools(node) == [[1]]

    await until(lambda: problems(node) == ["pool_refused"])
    edit(node, form % "shop", "real_server 127.0.0.9 80 {\n}\n")  # now any pool fits
    assert (await node.ctl("reload"), pools(node)) == (0, [[9]])
    await until(lambda: problems(node) == [])


@FORMS
async def test_registrations_use_no_generation_and_are_not_rolled_back(nodes, etcd, port, form):
    def history():
        return [each.number for each in node.daemon.runtime.history.generations.all()]

    node = await start(nodes, form, "shop")
    etcd.control("put", f"{KEYS}shop/127.0.0.1:{port}", "{}")
    await until(lambda: pools(node) == [[1]])
    assert (await node.ctl("reload"), history()) == (0, [1])
    edit(node, "wrr", "rr")
    assert await node.ctl("reload") == 0
    etcd.control("put", f"{KEYS}shop/127.0.0.2:{port}", "{}")
    await until(lambda: pools(node) == [[1, 2]])
    assert history() == [2, 1]

    with capture_logs() as lines:
        assert await node.ctl("config", "rollback", "1") == 0
    assert [line["event"] for line in lines if line["event"].startswith("  ")] == [
        "  ~ virtual_server 192.0.2.10 80 TCP: lb_algo rr -> wrr"
    ]
    etcd.control("del", f"{KEYS}shop/127.0.0.1:{port}")
    await until(lambda: pools(node) == [[2]])
    options = node.daemon.runtime.options
    await nodes.stop()
    (restarted,) = (await asyncio.to_thread(load_at_start, options)).config.virtual_servers
    assert (restarted.scheduler, [str(rs.endpoint.address) for rs in restarted.real_servers]) == (
        "wrr", ["127.0.0.2"]
    )  # fmt: skip


@FORMS
async def test_pools_follow_etcd_while_the_disk_is_full(nodes, etcd, port, form, monkeypatch):
    def kinds():
        return [problem.kind for problem in node.daemon.runtime.components.problems()]

    etcd.control("put", f"{KEYS}shop/127.0.0.1:{port}", "{}")
    node = await start(nodes, form, "shop")
    state = node.daemon.runtime.state
    await until(lambda: "shop" in read_registered(state))
    with monkeypatch.context() as full:
        full.setattr(state_directory, "write_atomic", Mock(side_effect=OSError(errno.ENOSPC, "No space")))
        etcd.control("put", f"{KEYS}shop/127.0.0.2:{port}", "{}")
        etcd.control("del", f"{KEYS}shop/127.0.0.1:{port}")
        await until(lambda: pools(node) == [[2]] and "state_not_saved" in kinds())
        edit(node, "wrr", "rr")
        assert (await node.ctl("reload"), pools(node)) == (0, [[2]])
    await until(lambda: "state_not_saved" not in kinds() and node.daemon.runtime.history.current)
    assert [server["address"] for server in read_registered(state)["shop"]] == ["127.0.0.2"]
    assert b"127.0.0.2" in state.read("registered/shop.conf")


async def test_servers_beyond_the_limit_stay_until_they_deregister(nodes, etcd, port, monkeypatch):
    monkeypatch.setattr(registrations, "REPLAY_TIME", 1.0)
    monkeypatch.setattr(registrations, "MISSING_TIME", 0.0)
    leases = [grant(etcd) for _ in range(6)]
    keys = [f"{KEYS}shop/127.0.0.{number}:{port}" for number in range(1, 7)]
    for key, lease in zip(keys, leases, strict=True):
        etcd.control("put", "--lease", lease, key, "{}").check_returncode()
    node = await start(nodes, INCLUDE, "shop")
    await until(lambda: pools(node) == [[1, 2, 3, 4, 5, 6]])
    for lease in leases[:4]:
        etcd.control("lease", "revoke", lease).check_returncode()
    etcd.control("del", keys[4])  # its lease is alive
    await until(lambda: pools(node) == [[2, 3, 4, 6]])
    assert problems(node) == ["registration_lost"]
    await nodes.stop()
    etcd.control("put", "--lease", leases[5], keys[5], '{"deregistered": true}')
    etcd.control("lease", "revoke", leases[5])
    node = await start(nodes, INCLUDE, "shop")
    await until(lambda: pools(node) == [[2, 3, 4]])
    etcd.control("put", keys[1], "{}")
    etcd.control("del", keys[1])
    await until(lambda: pools(node) == [[3, 4]])
    words = f"register shop 127.0.0.3:{port} --cluster web --endpoint {etcd.urls[0]} --remove"
    await asyncio.to_thread(
        subprocess.check_call, [sys.executable, "-m", "keepalive_py.cli.ctl", *words.split()]
    )
    await until(lambda: pools(node) == [[4]])


async def test_register_takes_its_key_back_from_a_second_command(etcd):
    words = [
        "register",
        "shop",
        "10.0.0.9:80",
        "--cluster",
        "web",
        "--endpoint",
        etcd.urls[0],
        "--lease",
        "3",
    ]
    processes = []
    try:
        for _ in range(2):
            command = [sys.executable, "-m", "keepalive_py.cli.ctl", *words]
            processes.append(await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE))
            assert b"registered" in await processes[-1].stdout.readline()
        processes[1].terminate()
        assert await processes[1].wait() == 0
        await until(lambda: "weight" in etcd.control("get", "--prefix", KEYS).stdout)
    finally:
        for process in processes:
            if process.returncode is None:
                process.kill()
                await process.wait()


@FORMS
async def test_a_registered_server_is_checked_first_and_drained_at_its_end(nodes, etcd, port, form):
    def states():
        servers = [server for service in node.daemon.balancer.services for server in service.servers]
        return [(server.rs.source, shown(server.service, server)[0].value) for server in servers]

    def set_connections(count):
        (key,) = node.daemon.dataplane.table()
        endpoint = Endpoint(parse_address("127.0.0.1"), port)
        node.daemon.dataplane.set_counters(key, Counters(active_connections=count), endpoint)

    text = SERVICE % (10, form.replace("{\n}", "{\nTCP_CHECK {\n}\n}") % "shop")
    table = MemoryDataplane()
    node = await nodes.start("lvs1", text, is_template=form is LOOP, dataplane=table, strict=False)
    etcd.control("put", f"{KEYS}shop/127.0.0.1:{port}", "{}")
    etcd.control("put", f"{KEYS}shop/127.0.0.2:1", "{}")  # nothing listens there
    await until(lambda: states() == [("registered shop", "up"), ("registered shop", "down")])
    assert not [step for step in table.history if "127.0.0.2" in str(step)]
    etcd.control("del", f"{KEYS}shop/127.0.0.2:1")
    await until(lambda: pools(node) == [[1]])

    set_connections(1)
    etcd.control("del", f"{KEYS}shop/127.0.0.1:{port}")
    await until(lambda: states() == [("registered shop", "leaving")])
    edit(node, "wrr", "rr")
    assert await node.ctl("reload") == 0
    runtime = node.daemon.runtime
    runtime.options = replace(runtime.options, keep_table=True)
    await node.daemon.stop()
    await node.daemon.start()
    assert await node.table() == {f"127.0.0.1:{port}": 0}
    assert not [step for step in table.history if isinstance(step, DeleteDestination)]
    set_connections(0)
    await until(lambda: pools(node) == [[]])


async def test_a_reload_from_one_pool_to_another_leaves_no_gap(nodes, etcd, port):
    table = MemoryDataplane()
    node = await nodes.start("lvs1", SERVICE % (10, INCLUDE % "blue"), dataplane=table, strict=False)
    etcd.control("put", f"{KEYS}green/127.0.0.2:{port}", "{}")
    etcd.control("put", f"{KEYS}blue/127.0.0.1:{port}", "{}")
    await until(lambda: weights(table) == {1: 1})
    edit(node, "blue", "green")
    events = record_events(node)
    assert await node.ctl("reload") == 0
    await until(lambda: weights(table) == {2: 1})
    assert not [event for event in events if isinstance(event, QuorumLost)]


async def test_a_new_virtual_server_for_a_known_pool_has_its_quorum_at_once(nodes, etcd, port):
    """Until it has, `rule all` withdraws the address that it shares with the others."""
    etcd.control("put", f"{KEYS}shop/127.0.0.1:{port}", "{}")
    node = await start(nodes, INCLUDE, "shop")
    await until(lambda: any(service.quorum_up for service in node.daemon.balancer.services))
    further = (SERVICE % (10, INCLUDE % "shop")).replace(" 80 ", " 443 ")
    edit(node, "virtual_server", f"{further}virtual_server")
    events = record_events(node)
    assert await node.ctl("reload") == 0
    assert pools(node) == [[1], [1]]
    assert [event.reason for event in events if isinstance(event, QuorumGained)] == [Reason.RELOAD]


async def test_a_server_that_registers_before_it_listens_does_not_wait_for_a_whole_interval(nodes, etcd):
    table = MemoryDataplane()
    text = (SERVICE % (10, INCLUDE % "shop")).replace("delay_loop 0.2", "delay_loop 600")
    node = await nodes.start("lvs1", text, dataplane=table, strict=False)
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        etcd.control("put", f"{KEYS}shop/127.0.0.1:{server.getsockname()[1]}", "{}")
        await until(lambda: pools(node) == [[1]])
        await asyncio.sleep(0.5)
        server.listen()
        await until(lambda: weights(table) == {1: 1})


@pytest.mark.parametrize("form", [INCLUDE, LOOP], ids=["include", "template"])
async def test_registrations_are_no_reloads_and_leave_the_quorum_as_written(nodes, etcd, port, form):
    text = SERVICE % (10, "quorum 2\n" + form % "shop")
    node = await nodes.start("lvs1", text, is_template=form is LOOP, strict=False)
    balancer = node.daemon.balancer
    for number in (1, 2):
        etcd.control("put", f"{KEYS}shop/127.0.0.{number}:{port}", "{}")
    await until(lambda: pools(node) == [[1, 2]] and balancer.services[0].quorum_up)
    reloads = balancer.statistics.reloads  # without the file of its pool, the service was left out
    etcd.control("del", f"{KEYS}shop/127.0.0.2:{port}")
    await until(lambda: pools(node) == [[1]])
    assert not balancer.services[0].quorum_up
    etcd.control("del", f"{KEYS}shop/127.0.0.1:{port}")
    await until(lambda: pools(node) == [[]])
    etcd.control("put", f"{KEYS}shop/127.0.0.3:{port}", "{}")
    await until(lambda: pools(node) == [[3]])
    assert balancer.statistics.reloads == reloads


async def test_a_template_can_make_a_service_depend_on_its_pool(nodes, etcd, port):
    optional = "{% if registered.shop %}\n" + SERVICE % (11, LOOP % "shop") + "{% endif %}\n"
    node = await nodes.start("lvs1", SERVICE % (10, LOOP % "shop") + optional, is_template=True, strict=False)
    etcd.control("put", f"{KEYS}shop/127.0.0.1:{port}", "{}")
    await until(lambda: pools(node) == [[1], [1]])

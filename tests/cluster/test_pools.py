"""A registration changes its pool and nothing else, and lost leases do not drain a healthy pool."""

import asyncio
import json
import socket
import subprocess
import sys

import pytest
from until import until

from keepalive_py.cluster import registrations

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

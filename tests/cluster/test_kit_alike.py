"""Generated histories have the same results in the test kit, and with real daemons and a real etcd."""

import asyncio
import contextlib
import socket

import pytest
from lab.cluster_jobs import FIRST_WEIGHT, NODES, SERVERS, Step, generate, service_text, words_of
from lab.etcd import free_ports

from keepalive_py.cli.ctl import main
from keepalive_py.lab.daemons import KeepalivePy
from keepalive_py.library import Control, NotAnswered
from keepalive_py.testing import run_cluster

STEPS = 12
TIMEOUT = 120  # s until the real nodes must have come to rest


def history_of(seed):
    """Real nodes get one step at a time, and no faults of the disk or the way to etcd."""
    steps = [step for step in generate(seed) if step.action not in ("cut", "fill", "slow")]
    return [step._replace(seconds=min(step.seconds, 1)) for step in steps[:STEPS]]


def shared_text(weight):
    first, *rest = service_text(weight).replace("delay_loop 2", "delay_loop 0.3").split("retry 0")
    lines = (f"retry 0\nconnect_ip 127.0.0.1\nconnect_port $PORT{n}{text}" for n, text in enumerate(rest))
    return first + "".join(lines)


def write_files(directory, name, endpoint, ports, installed):
    directory.mkdir(parents=True)
    (directory / "web.conf").write_text(shared_text(FIRST_WEIGHT))
    (directory / "keepalived.conf").write_text(
        "".join(f"$PORT{number}={port}\n" for number, port in enumerate(ports))
        + f"include {installed}/web.conf\n"
        + f"cluster {{\nnode {name}\nendpoint {endpoint}\n"
        + f"config_file {installed}/web.conf\nsettle_time 1\n}}\n"
    )
    return directory / "keepalived.conf"


class RealNode:
    """A daemon in a process of its own, with those calls of the kit's `Daemon` that a history needs."""

    def __init__(self, name, directory, endpoint):
        self.ports = dict(zip(SERVERS, free_ports(len(SERVERS)), strict=True))
        self.config_file = write_files(directory, name, endpoint, self.ports.values(), directory)
        self.socket = str(directory / "control")
        self.control = Control(self.socket)
        self.process = None
        self.listeners = {}
        for server in SERVERS:
            self.recover(server)

    async def start(self):
        if self.process is None:
            options = "-nlG -p p -c c --dataplane memory --dont-release-ipvs --state-directory state"
            words = [KeepalivePy.program, "-f", self.config_file, "--control", self.socket, *options.split()]
            self.process = await asyncio.create_subprocess_exec(*words, cwd=self.config_file.parent)

    async def stop(self):
        await self._end(asyncio.subprocess.Process.terminate)

    async def kill(self):
        await self._end(asyncio.subprocess.Process.kill)

    async def _end(self, send):
        if self.process is not None:
            send(self.process)
            await self.process.wait()
            self.process = None

    def fail(self, server):
        if server in self.listeners:
            self.listeners.pop(server).close()

    def recover(self, server):
        if server not in self.listeners:
            self.listeners[server] = socket.create_server(("127.0.0.1", self.ports[server]), backlog=4096)

    async def close(self):
        await self.kill()
        for server in SERVERS:
            self.fail(server)


async def real_status(node, words):
    return await asyncio.to_thread(main, ["--control", node.socket, *words])


async def kit_status(node, words):
    return (await node.ctl(*words)).status


async def take(step, node, status_of):
    """Return the exit status of the step's command, if it has one."""
    if step.action in ("stop", "kill"):
        await getattr(node, step.action)()
    elif step.action == "lose":
        node.fail(step.server)
    elif step.action == "repair":
        for server in SERVERS:
            node.recover(server)
        await node.start()
    elif step.action in ("put", "undo"):
        if step.action == "put":
            node.config_file.with_name("web.conf").write_text(shared_text(step.value))
        return await status_of(node, ["cluster", "config", step.action])
    elif step.action == "maintain":
        return await status_of(node, ["cluster", "may-stop"])
    elif step.action == "deploy":
        return await status_of(node, [*words_of(step._replace(action="drain")), "--wait", "20s"])
    else:
        return await status_of(node, words_of(step))
    return None


async def view_of(node):
    try:
        servers, overrides, cluster = [
            await node.control.get(f"/v1/{name}") for name in ("servers", "overrides", "cluster")
        ]
    except NotAnswered:
        return None
    fields = ("server", "action", "weight", "reason", "cluster")
    return {
        "servers": [(row["address"], row["state"], row["effective_weight"]) for row in servers["servers"]],
        "overrides": sorted([row[field] for field in fields] for row in overrides["overrides"]),
        # The next command is judged by what the nodes have published, which can take half a second.
        "nodes": {
            name: (row["down"], row["version_running"], len(row["local_overrides"]))
            for name, row in cluster["nodes"].items()
        },
        "missing": cluster["missing_nodes"],
    }


async def views_of(nodes):
    return {name: await view_of(node) for name, node in nodes.items()}


async def results_in_the_kit(history, directory):
    files = {
        name: write_files(directory / name, name, "http://127.0.0.1:1", (1, 2, 3), "/etc/keepalived")
        for name in NODES
    }
    async with run_cluster(files) as cluster:
        await cluster.advance(5)
        results = [(None, await cluster.clock.run(views_of(cluster.nodes)))]
        for step in history:
            status = await take(step, cluster[step.node], kit_status)
            await cluster.advance(15 if step.action == "kill" else 6)
            results.append((status, await cluster.clock.run(views_of(cluster.nodes))))
        return results


async def expect_views(nodes, expected, step):
    deadline = asyncio.get_running_loop().time() + TIMEOUT
    while (views := await views_of(nodes)) != expected and asyncio.get_running_loop().time() < deadline:  # noqa: ASYNC110
        await asyncio.sleep(0.2)
    assert views == expected, step


@pytest.mark.release(but=["4"])
@pytest.mark.parametrize("seed", range(20))
async def test_a_history_has_the_same_results(seed, etcd, tmp_path_factory):
    directory = tmp_path_factory.mktemp("alike")  # a short name, because the path of a socket is limited
    history = [Step(0, NODES[0], "put", value=FIRST_WEIGHT), *history_of(seed)]
    history.insert(1, Step(0, NODES[1], "maintain"))
    (_, first_views), *results = await results_in_the_kit(history, directory / "kit")
    async with contextlib.AsyncExitStack() as stack:
        nodes = {name: RealNode(name, directory / name, etcd.urls[0]) for name in NODES}
        for node in nodes.values():
            stack.push_async_callback(node.close)
            await node.start()
        await expect_views(nodes, first_views, "the start")
        for step, (status, views) in zip(history, results, strict=True):
            assert await take(step, nodes[step.node], real_status) == status, step
            await expect_views(nodes, views, step)

"""Daemons in this process and in real time, for tests that need a real etcd. Others use `mock_cluster`."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from keepalive_py.cli.ctl import main
from keepalive_py.cluster.component import ClusterComponent
from keepalive_py.cluster.membership import Membership
from keepalive_py.daemon.options import Options
from keepalive_py.testing import Daemon, run_daemon
from lab.etcd import Etcd

SERVICE = "TCP 192.0.2.10:80"
SERVERS = """\
virtual_server 192.0.2.10 80 {
    lb_kind DR
    protocol TCP
    lb_algo wrr
    real_server 10.0.0.1 80 { weight 1 }
    real_server 10.0.0.2 80 { weight 1 }
}
"""


def cluster_block(etcd: Etcd, node: str, more: str = "") -> str:
    endpoints = "".join(f"    endpoint {url}\n" for url in etcd.urls)
    return f"cluster {{\n    name web\n    node {node}\n{endpoints}{more}}}\n"


@dataclass
class Node:
    """A daemon and its `keepalive-ctl`."""

    name: str
    directory: Path
    daemon: Daemon

    @property
    def membership(self) -> Membership:
        membership = self.daemon.runtime.components.get(ClusterComponent).membership
        assert membership is not None
        return membership

    async def table(self) -> dict[str, int]:
        return (await self.daemon.table())[SERVICE]

    async def ctl(self, *words: str) -> int:
        """Run a command and return its exit status."""
        return await asyncio.to_thread(main, [*words, "--control", str(self.directory / "control.sock")])


class Nodes:
    """Starts nodes. Each keeps its state directory when it is started again."""

    def __init__(self, directory: Path, etcd: Etcd) -> None:
        self.directory = directory
        self.etcd = etcd
        self._stacks: dict[str, AsyncExitStack] = {}

    async def start(
        self,
        name: str,
        config: str = SERVERS,
        more: str = "",
        *,
        is_template: bool = False,
        dataplane: Any = None,
        strict: bool = True,
    ) -> Node:
        """Start a node. `more` lines are added to its cluster block."""
        directory = self.directory / name
        directory.mkdir(exist_ok=True)
        options = Options(control=str(directory / "control.sock"), state_directory=str(directory / "state"))
        if is_template:
            (directory / "node.conf.j2").write_text(config + cluster_block(self.etcd, name, more))
            options = replace(options, template=str(directory / "node.conf.j2"))
        stack = self._stacks[name] = AsyncExitStack()
        text = config + cluster_block(self.etcd, name, more)
        daemon = await stack.enter_async_context(
            run_daemon(
                text,
                options=options,
                directory=directory,
                dataplane=dataplane,
                strict=strict,
                reach=["127.0.0.0/8"],
            )
        )
        return Node(name, directory, daemon)

    async def stop(self, *names: str) -> None:
        for name in names or tuple(self._stacks):
            await self._stacks.pop(name).aclose()

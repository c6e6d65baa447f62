"""Several daemons with an etcd in memory, each with its own copy of the files."""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Unpack

from keepalive_py.announcer.component import block_of
from keepalive_py.net import Address, parse_address
from keepalive_py.sources.rendered import find_template
from keepalive_py.testing.arguments import PairArguments
from keepalive_py.testing.checkout import FILE_NAME, ConfigSource
from keepalive_py.testing.daemon import Daemon
from keepalive_py.testing.pair import Pair, run_pair, sources_by_node

__all__ = ["Cluster", "run_cluster"]


class Cluster(Pair):
    """The nodes of a cluster by name: `cluster["lb1"]` is a `Daemon`. Created by `run_cluster`, or by the
    fixture `mock_cluster`. It has all calls of `Pair`.

    `Daemon.ctl` and `Daemon.control` operate a node, and `Daemon.config_file` is its own main file. For
    faults, a node has `stop`, `kill`, `fail_etcd`, `fail`, `fill_disk` and `slow_disk`.
    """

    async def reached(self, address: str, port: int | None = None) -> dict[str, list[str]]:
        """Return the nodes that new clients of an address can reach, each with the servers that it gives
        them: {"lb1": ["10.0.0.1:80"], "lb2": []}. The clients of a node without servers fail.

        These are the nodes that hold the address, or if there are none, those that announce it as the last
        resort. Without `port`, all services of the address count. Services of a firewall mark never do.
        """
        wanted = parse_address(address)
        names = await self.holders(address) or [node.name for node in self if _is_last_resort(node, wanted)]
        return {name: await _servers_of(self[name], wanted, port) for name in names}


def _is_last_resort(node: Daemon, address: Address) -> bool:
    block = block_of(node.environment.programs.config)
    return block is not None and block.drain_interface in node.network.links_with(address)


async def _servers_of(node: Daemon, address: Address, port: int | None) -> list[str]:
    servers: set[str] = set()
    for key, service in (await node.dataplane.read()).items():
        # Port 0 stands for all ports.
        if key.endpoint and key.endpoint.address == address and (not port or key.endpoint.port in (0, port)):
            servers.update(str(name) for name, server in service.destinations.items() if server.weight)
    return sorted(servers)


@contextlib.asynccontextmanager
async def run_cluster(
    config: ConfigSource | Mapping[str, ConfigSource], *names: str, **arguments: Unpack[PairArguments]
) -> AsyncIterator[Cluster]:
    """Run the nodes of a cluster until the end of the block. The arguments are those of `run_pair`.

    Each node gets a copy of the main file's directory, without hidden entries and virtual environments, as
    its `/etc/keepalived`. So edits and rollouts change no file of the test, and a relative `include` cannot
    leave that directory. A node's name is also its host name in etcd.

    The etcd in memory replies at once, and asks for no certificate or password.
    """
    with contextlib.ExitStack() as stack:
        directory = arguments.get("directory")
        directory = directory or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="keepalive-")))
        arguments["directory"] = directory
        files = {
            name: _install(source, directory / name / "etc", directory)
            for name, source in sources_by_node(config, names).items()
        }
        async with run_pair(files, **arguments) as pair:
            yield Cluster(pair.nodes, pair.clock, pair._switch, pair._history)


def _install(source: ConfigSource, target: Path, nodes_directory: Path) -> Path:
    """Put a text, or a file with all that is beside it, into `target`. Return the main file there."""
    if isinstance(source, str) and not FILE_NAME.fullmatch(source):
        target.mkdir(parents=True)
        (target / "keepalived.conf").write_text(source)
        return target / "keepalived.conf"

    def left_out(parent: str, names: list[str]) -> list[str]:
        return [name for name in names if not _is_copied(Path(parent, name), nodes_directory)]

    main = Path(find_template(os.fspath(source))).absolute()
    shutil.copytree(main.parent, target, ignore=left_out)
    return target / main.name


def _is_copied(path: Path, nodes_directory: Path) -> bool:
    if path.is_dir():
        is_foreign = path.name.startswith(".") or (path / "pyvenv.cfg").exists()
        return not is_foreign and not path.samefile(nodes_directory)
    return not path.name.startswith(".") and path.is_file()

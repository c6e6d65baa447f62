#!/usr/bin/env python3
"""Self-service for the teams of docs/teams.md: create a service, show its health, and delete the team.

    portal.py create blog 192.0.2.11 10.3.0.11 10.3.0.12
    portal.py health blog
    portal.py delete blog

With `--clone DIRECTORY` it changes a clone of the teams' repository, and not the files of the node.

It runs on a node, and trusts its caller. A web front end would check who may use a team's name, and then call
the same three methods.
"""

import argparse
import asyncio
import contextlib
import fcntl
import os
import re
import sys
from collections.abc import AsyncIterator, Sequence
from ipaddress import ip_address
from pathlib import Path

from keepalive_py.library import Control, EditError, Editor, NotAnswered, ReloadRefused, RequestRejected

MAIN = Path("/etc/keepalived/keepalived.conf")
SOCKET = Path("/run/keepalive_py/control.sock")


class Refused(Exception):
    """The order has changed nothing."""


class Portal:
    """`is_clone` says that the main file is in a git clone, which nobody else uses."""

    def __init__(self, main: Path = MAIN, socket: Path = SOCKET, *, is_clone: bool = False) -> None:
        self._main = main
        self._is_clone = is_clone
        self._socket = socket
        self._daemon = Control(socket)

    async def create(self, team: str, address: str, servers: Sequence[str], health: str = "/") -> None:
        """Add a web service on port 80 to the team's file."""
        async with self._changing(team) as file:
            try:
                await asyncio.to_thread(self._add_service, team, file, address, servers, health)
            except (EditError, ValueError) as error:
                raise Refused(str(error)) from None

    def _add_service(self, team: str, file: Path, address: str, servers: Sequence[str], health: str) -> None:
        is_ipv6 = ip_address(address).version == 6
        service = f"[{address}]:80" if is_ipv6 else f"{address}:80"
        settings = {
            "name": team,
            "lvs_sched": "wrr",
            "lvs_method": "FNAT",
            "laddr_group_name": "local6" if is_ipv6 else "local",
            "delay_loop": "2",
        }
        with Editor(self._main) as editor:
            editor.add_service(service, servers=servers, settings=settings, file=file)
            for server in servers:
                editor.set("HTTP_GET/url/path", health, service=service, server=server)

    async def delete(self, team: str) -> None:
        """Remove the team's file, with all its services."""
        async with self._changing(team) as file:
            if not file.exists():
                raise Refused(f"there is no team {team}")
            file.unlink()

    async def health(self, team: str) -> dict[str, str]:
        """Return the state of each server, with the reason if it is not simply up."""
        servers = await self._daemon.servers(service=team)
        return {each.address: ": ".join(filter(None, (each.state, each.reason))) for each in servers}

    @contextlib.asynccontextmanager
    async def _changing(self, team: str) -> AsyncIterator[Path]:
        """Yield the team's file, and then apply it. A refused edit would block all teams, so it is undone."""
        if not re.fullmatch(r"[a-z][a-z0-9-]{0,30}", team):
            raise Refused("a team's name has small letters, digits and hyphens")
        file = self._main.parent / "teams" / f"{team}.conf"
        lock = os.open(self._main.parent / ".git" if self._is_clone else file.parent, os.O_RDONLY)
        try:
            await asyncio.to_thread(fcntl.flock, lock, fcntl.LOCK_EX)  # one order at a time
            if self._is_clone:
                await self._git("fetch")
                await self._git("reset", "--hard", "@{upstream}")
                await self._git("clean", "-fd")
                file.parent.mkdir(exist_ok=True)
                yield file
                await self._ship(team)
                return
            before = file.read_bytes() if file.exists() else None
            yield file
            try:
                await self._apply(team)
            except Refused:
                if before is None:
                    file.unlink(missing_ok=True)
                else:
                    file.write_bytes(before)
                raise
        finally:
            os.close(lock)

    async def _ship(self, team: str) -> None:
        """Push first, so that the cluster never has a commit that the pipeline's clone lacks."""
        await self._git("add", "-A")
        await self._git("commit", "--allow-empty", "-m", team)
        await self._git("push")
        try:
            await self._put(team, str(self._main.parent))
        except Refused:
            await self._git("revert", "--no-edit", "HEAD")
            await self._git("pull", "--rebase")
            await self._git("push")
            with contextlib.suppress(Refused):  # another pipeline may have published the order meanwhile
                await self._put(team, str(self._main.parent))
            raise

    async def _git(self, *words: str) -> None:
        await call("git", "-C", str(self._main.parent), *words)

    async def _put(self, team: str, *directory: str) -> None:
        options = ("--yes", "--reason", team, "--control", str(self._socket))
        await call("keepalive-ctl", "cluster", "config", "put", *directory, *options)

    async def _apply(self, team: str) -> None:
        """Roll the files out to all nodes. A node that shares none just reloads."""
        if not (await self._daemon.get("/v1/cluster")).get("config_file"):
            try:
                await self._daemon.reload()
            except ReloadRefused as error:
                raise Refused(str(error)) from None
            return
        # `put` publishes all files, and `--yes` would agree to any removal.
        removed = (await self._daemon.get("/v1/cluster/preview"))["removed_files"]
        if others := [name for name in removed if name != f"teams/{team}.conf"]:
            raise Refused(f"this node lacks {', '.join(others)}, which the order would remove from all nodes")
        await self._put(team)


async def call(*command: str) -> None:
    process = await asyncio.create_subprocess_exec(
        *command, stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.PIPE
    )
    _, errors = await process.communicate()
    if process.returncode:
        raise Refused(errors.decode())


async def run(args: argparse.Namespace) -> None:
    portal = Portal(args.clone.absolute() / MAIN.name, is_clone=True) if args.clone else Portal()
    if args.order == "create":
        await portal.create(args.team, args.address, args.servers)
    elif args.order == "delete":
        await portal.delete(args.team)
    else:
        for server, state in (await portal.health(args.team)).items():
            print(server, state)


def main() -> None:
    parser = argparse.ArgumentParser(description="Self-service for teams.")
    parser.add_argument("--clone", type=Path, metavar="DIRECTORY")
    orders = parser.add_subparsers(dest="order", required=True)
    for name in ("create", "health", "delete"):
        orders.add_parser(name).add_argument("team")
    orders.choices["create"].add_argument("address")
    orders.choices["create"].add_argument("servers", nargs="+")
    try:
        asyncio.run(run(parser.parse_args()))
    except (Refused, NotAnswered, RequestRejected) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()

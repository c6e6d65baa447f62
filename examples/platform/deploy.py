#!/usr/bin/env python3
"""Restart the application on the servers of a service, one at a time: `deploy.py shop`.

It runs on any node of the cluster, and leaves alone the servers that somebody has disabled.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable

from keepalive_py.library import Control, KeepaliveError


async def restart_by_ssh(address: str) -> None:
    ssh = await asyncio.create_subprocess_exec("ssh", address, "sudo systemctl restart application")
    if await ssh.wait():
        raise KeepaliveError(f"the restart of {address} has failed")


async def deploy(daemon: Control, service: str, restart: Callable[[str], Awaitable[None]]) -> None:
    """After a failure the present server stays drained, and the next run begins with it."""
    servers = [each for each in await daemon.servers(service=service) if each.state != "disabled"]
    servers.sort(key=lambda each: each.state != "drained")
    for address in dict.fromkeys(each.address for each in servers):
        async with daemon.drained(address, service=service, reason="deployment", wait=60, wait_back=60):
            await restart(address)
            await daemon.wait_healthy(address, service=service)


if __name__ == "__main__":
    try:
        asyncio.run(deploy(Control(), sys.argv[1], restart_by_ssh))
    except (KeepaliveError, TimeoutError) as error:
        sys.exit(str(error))

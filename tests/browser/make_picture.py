"""Write docs/pictures/dashboard.png: the page of a node with real traffic, a failed and a drained server.

    unshare --mount --uts python tests/browser/make_picture.py

It needs root. The node, its clients and its servers have network namespaces of their own.
"""

import asyncio
import contextlib
import itertools
import math
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1]))

from chromium import chromium
from lab.chain import FAMILIES, PORT, SERVERS, VIP, VIP2, Chain, ask, both, service

from keepalive_py.cli.proxy import Proxy

PICTURE = Path(__file__).parents[2] / "docs/pictures/dashboard.png"
SERVERS.update((str(number), both(f"10.4.0.{number}")) for number in range(14, 32))
NAMES = list(SERVERS)
# Address, port, servers, and the share of the requests.
POOLS = (
    (VIP[4], 443, NAMES[:8], 6),
    (VIP[4], 80, NAMES[8:12], 2),
    (VIP2[4], 443, NAMES[12:18], 3),
    (VIP2[4], 6379, NAMES[18:], 1),
)
ANNOUNCER = """bgp_announcer {
 prefix 192.0.2.0/24
 uplink left {
  interface up
 }
 uplink right {
  interface down
 }
}
"""


def services():
    for address, port, names, _ in POOLS:
        head, weights = f"{address} {port}", dict.fromkeys(names, 1)
        yield service(4, port, "delay_loop 1", head=head, weights=weights, each="TCP_CHECK {\n retry 0\n}")


def send_requests(chain, done):
    """Each lasts for a second, at a rate that swells and falls."""
    targets = itertools.cycle([(address, port) for address, port, _, share in POOLS for _ in range(share)])
    opened = []
    while not done.wait(0.006 + 0.002 * math.sin(time.monotonic() / 3)):
        connection = chain.client.call(socket.socket, FAMILIES[4])
        connection.settimeout(1)
        opened.append(connection)
        with contextlib.suppress(OSError):
            connection.connect(next(targets))
            ask(connection)
        if len(opened) > 120:
            opened.pop(0).close()
    for connection in opened:
        connection.close()


async def photograph(chain, home):
    proxy = Proxy(str(chain.daemon.control))
    server = await proxy.listen()
    async with chromium(home) as page:
        await asyncio.sleep(3)  # for the first requests
        await page.look(width=1280, height=760)
        await page.open(f"http://127.0.0.1:{server.port}/#once={proxy.once}")
        await page.until("document.querySelector('#link.live') !== null")
        await asyncio.sleep(30)  # for the curves
        await asyncio.to_thread(chain.ctl, "drain", f"{SERVERS[NAMES[13]][4]}:{PORT}", "--reason", "new disk")
        chain.stop_server(NAMES[2])
        await asyncio.sleep(10)
        PICTURE.write_bytes(await page.picture())
    await server.close()


def main(home):
    if os.path.samefile("/proc/self/ns/mnt", f"/proc/{os.getppid()}/ns/mnt"):
        raise SystemExit(__doc__)
    socket.sethostname("lb1")
    subprocess.run(["mount", "-t", "tmpfs", "configuration", "/etc/keepalived"], check=True)
    with contextlib.closing(Chain(home, "nftables")) as chain:
        chain.daemon.config = Path("/etc/keepalived/keepalived.conf")
        for name in ("kavip", "kadrain", "kahold"):  # not every kernel has dummy interfaces
            chain.node.ip(f"link add {name} up type bridge")
        chain.run(ANNOUNCER, *services())
        done = threading.Event()
        clients = threading.Thread(target=send_requests, args=(chain, done))
        clients.start()
        try:
            asyncio.run(photograph(chain, home))
        finally:
            done.set()
            clients.join()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        main(Path(directory))

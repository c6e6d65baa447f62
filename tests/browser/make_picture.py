"""Write docs/pictures/dashboard.png: the page of a daemon in memory, with a failed and a drained server.

python tests/browser/make_picture.py
"""

import asyncio
import contextlib
import tempfile
from pathlib import Path

from chromium import chromium

from keepalive_py.cli.proxy import Proxy
from keepalive_py.daemon.options import Options
from keepalive_py.testing import run_daemon

PICTURE = Path(__file__).parents[2] / "docs/pictures/dashboard.png"
POOLS = {"192.0.2.10 443": 8, "192.0.2.10 80": 4, "192.0.2.11 443": 6, "192.0.2.12 6379": 3}
SERVER = " real_server 10.0.{}.{} {} {{\n TCP_CHECK {{\n retry 0\n }}\n }}\n"


def config():
    text = "global_defs {\n router_id lb1\n}\n"
    text += "bgp_announcer {\n prefix 192.0.2.0/24\n uplink left {\n interface eth1\n }\n"
    text += " uplink right {\n interface eth2\n }\n}\n"
    for pool, (service, size) in enumerate(POOLS.items(), 1):
        text += (
            f"virtual_server {service} {{\n delay_loop 1\n lvs_sched wrr\n lvs_method NAT\n protocol TCP\n"
        )
        text += "".join(SERVER.format(pool, 11 + each, service.split()[1]) for each in range(size)) + "}\n"
    return text


async def main(home):
    control = str(home / "control.sock")
    async with contextlib.AsyncExitStack() as stack:
        options = Options(control=control)
        daemon = await stack.enter_async_context(
            run_daemon(config(), sockets=False, directory=home, options=options)
        )
        proxy = Proxy(control)
        server = await proxy.listen()
        stack.push_async_callback(server.close)
        page = await stack.enter_async_context(chromium(home))
        await page.look(width=1280, height=760)
        await page.open(f"http://127.0.0.1:{server.port}/#once={proxy.once}")
        await page.until("document.querySelector('#link.live') !== null")
        drain = ("drain", "10.0.3.12:443", "--reason", "new disk", "--control", control)
        await (await asyncio.create_subprocess_exec("keepalive-ctl", *drain)).wait()
        daemon.fail("10.0.1.13:443", "timeout")
        await page.until("document.querySelector('#attention').innerText.includes('timeout')")
        await asyncio.sleep(12)  # the addresses are announced, and the page has caught up
        PICTURE.write_bytes(await page.picture())


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(main(Path(directory)))

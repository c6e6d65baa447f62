"""The page's buttons on the master of a real VRRP pair, judged by where the clients go."""

import asyncio
import contextlib
import json

import pytest
from lab.jobs.site import PORT, SERVERS, VIPS, Site

from keepalive_py.cli.proxy import Proxy
from keepalive_py.lab.waiting import equal

SERVER = f"{SERVERS[0]}:{PORT}"
# The node that serves the shop, and the servers that its clients reach.
AS_CONFIGURED = (0, set(SERVERS))
WITHOUT_SERVER = (0, set(SERVERS[1:]))
THROUGH_PEER = (1, set(SERVERS))


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    with contextlib.closing(Site(tmp_path_factory.mktemp("pair"), "pair")) as site:
        yield site


@contextlib.asynccontextmanager
async def dashboard(page, control):
    proxy = Proxy(str(control))
    server = await proxy.listen()
    try:
        page.complaints.clear()
        await page.look(width=1440, height=900)
        await page.open(f"http://127.0.0.1:{server.port}/#once={proxy.once}")
        await page.until("document.querySelector('#link.live')")
        yield
        await page.open("about:blank")
    finally:
        await server.close()


@pytest.mark.parametrize(
    ("buttons", "colleagues_command", "taken_out"),
    [
        (["#row-0", f"[data-focus='drain {SERVER}']"], f"disable {SERVERS[0]}", WITHOUT_SERVER),
        ([f"[data-focus='address {VIPS['shop']}']"], f"drain --vip {VIPS['shop']}", THROUGH_PEER),
        (["#node"], "drain --node", THROUGH_PEER),
    ],
    ids=["server", "address", "node"],
)
async def test_clients_return_only_after_the_last_override(
    page, pair, buttons, colleagues_command, taken_out
):
    place = "#detail" if taken_out == WITHOUT_SERVER else "#overrides"

    async def wait_clients(expected):
        await asyncio.to_thread(equal, lambda: pair.observe("shop"), expected, within=60, what="the clients")

    async def wait_told(text):
        await page.until(f"document.querySelector('#toast').innerText.includes({json.dumps(text)})")

    await asyncio.to_thread(pair.reset)
    async with dashboard(page, pair.daemons[0].control):
        for button in buttons:
            await page.click(button)
        await page.until("document.querySelector('#dialog').open")
        await page.type("mine")
        await page.press("Enter")
        await wait_told("Set: ")
        await wait_clients(taken_out)

        done = await asyncio.to_thread(pair.command, 0, f"{colleagues_command} --reason theirs")
        assert done.returncode == 0, done
        await page.until(f"document.querySelectorAll('{place} .drained').length === 2")
        await page.click(f"{place} [data-focus$=': mine']")
        await wait_told(": mine. This still holds: ")
        await page.until(f"document.querySelectorAll('{place} .drained').length === 1")
        await page.click(f"{place} [data-focus$=': theirs']")
        await page.click("#confirm-cancel")
        assert await asyncio.to_thread(pair.observe, "shop") == taken_out

        await page.click(f"{place} [data-focus$=': theirs']")
        await page.click("#confirm-go")
        await wait_clients(AS_CONFIGURED)
        assert page.complaints == []

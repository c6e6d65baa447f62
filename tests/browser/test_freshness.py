"""The page shows the present: after a reload, a stall of the daemon, or a change of the token."""

from __future__ import annotations

import asyncio
import contextlib
import socket

import pytest
from test_page import ONE, config, set_by_a_colleague, text_of, wait_told

from keepalive_py.cli.proxy import Proxy
from keepalive_py.config.blocks.control import ControlApi
from keepalive_py.control.http.tcp_listener import TcpListener
from keepalive_py.net import Endpoint, parse_address
from keepalive_py.system import log

ROWS = "document.querySelectorAll('.row').length"
ATTENTION = "document.querySelector('#attention').innerText"
DRAIN = f"document.querySelector('[data-focus=\"drain {ONE}\"]')"
OTHERS = """
virtual_server_group web {
 198.51.100.8-20 443
 198.51.100.99 443
}
virtual_server_group six {
 2001:db8::f-1f 443
}
virtual_server group web {
 lb_kind NAT
 protocol TCP
 real_server 10.7.0.1 443 {
 }
}
virtual_server group six {
 lb_kind NAT
 protocol TCP
 real_server 2001:db8:1::5 443 {
 }
}
virtual_server fwmark 7 {
 lb_kind NAT
 real_server 10.8.0.1 80 {
 }
}
"""


async def search(page, text):
    """Type a search, and return the titles of the results."""
    await page.eval("document.querySelector('#find').focus(); document.querySelector('#find').select()")
    await page.type(text)
    return await page.eval("[...document.querySelectorAll('.row b')].map((b) => b.innerText).sort()")


def is_visible(selector):
    """Return an expression that is true if the element is on the screen, and nothing covers it."""
    return (
        f"(() => {{ const e = document.querySelector('{selector}'), b = e.getBoundingClientRect();"
        " return e.contains(document.elementFromPoint(b.x + b.width / 2, b.y + b.height / 2)) })()"
    )


async def test_a_removed_service_leaves_the_list_and_its_panel_says_so(page, show):
    seen = await show(config())
    assert await search(page, "192.0.0.2x") == []
    assert await search(page, "192.0.0.2") == ["192.0.0.2:80"]
    await page.press("Enter")
    await page.until("document.querySelector('#detail').innerText.includes('10.0.1.1:80')")
    assert await seen.daemon.reload(config(services=1))
    await wait_told(page, "[192.0.0.2]:tcp:80 is no longer configured")
    await page.until(f"{ROWS} === 0 && document.querySelector('#detail').hidden")
    assert page.complaints == []


async def test_each_printed_spelling_is_found(page, show):
    await show(config() + OTHERS)
    for title, spellings in {
        "192.0.0.1:80": [
            "[192.0.0.1]:tcp:80", "TCP 192.0.0.1:80", "192.0.0.1:80/tcp", "virtual_server 192.0.0.1 80",
            "[10.0.0.2]:tcp:80", "RS [10.0.0.2]:tcp:80",
        ],
        "group web": [
            "[web]:0", "198.51.100.99", "198.51.100.10", "TCP 198.51.100.9:443", "[198.51.100.20]:tcp:443",
            "group web (198.51.100.8-198.51.100.20 443, 198.51.100.99 443)",
        ],
        "group six": ["2001:db8::10", "[2001:DB8::1a]:443", "[2001:db8:1::5]:tcp:443"],
        "fwmark 7": ["FWM 7", "fwmark 7 IPv4", "[10.8.0.1]:none:80"],
        None: ["198.51.100.21", "198.51.100.10:80", "[10.0.0.2]:udp:80", "2001:db8::100"],
    }.items():  # fmt: skip
        for text in spellings:
            assert (text, await search(page, text)) == (text, [title] if title else [])
    await search(page, "fwmark")
    assert await text_of(page, "#row-0 .name span") == "wlc · NAT"


async def test_a_new_search_begins_at_its_first_result(page, show):
    await show(config(services=60, servers=1))
    await page.eval("document.querySelector('#rows').focus()")
    await page.press("End")
    await search(page, "192.0.0.")
    assert await text_of(page, ".row.here b") == "192.0.0.1:80"
    assert await page.eval(is_visible("#row-0"))


async def test_a_phone_shows_the_age_during_a_stall_and_is_live_soon_after_it(page, show, monkeypatch):
    seen = await show(config())
    await page.look(width=390, height=844, phone=True)
    await page.click("#row-0")
    await page.until(DRAIN)
    resumed = asyncio.Event()
    forward = Proxy.forward

    async def stalled(*arguments):
        await resumed.wait()
        return await forward(*arguments)

    monkeypatch.setattr(Proxy, "forward", stalled)
    await page.until("document.querySelector('#link.stale')")
    assert await page.eval(is_visible("#link"))
    resumed.set()
    await page.until("document.querySelector('#link.live')", within=10)
    seen.daemon.fail(ONE)  # the answer that had waited is not the last one
    await seen.daemon.check_now(ONE)
    await page.until("document.querySelector('#detail .mark.bad')", within=10)


async def test_the_reason_and_the_age_of_an_outage_follow(page, show, tmp_path):
    seen = await show(config().replace("10.0.1.1 ", "10.0.0.1 "))
    for reason in ("refused", "timeout"):
        seen.daemon.fail(ONE, reason)
        await seen.daemon.check_now(ONE)
        await page.until(f"{ATTENTION}.includes('down in 2 services') && {ATTENTION}.includes('{reason}')")
    for server in ("10.0.0.2:80", "10.0.0.3:80"):
        seen.daemon.fail(server)
        await seen.daemon.check_now(server)
    age = "document.querySelector('#attention .bad ~ .more').innerText"
    await page.until(f"{ATTENTION}.includes('Remedy')")
    await page.until(f"{age} !== '{await page.until(age)}'")
    for server in ("10.0.1.2", "10.0.1.3"):
        await set_by_a_colleague(tmp_path, server=server, action="drain", force=True)
    emptied = "document.querySelector('#attention [data-focus=\"192.0.0.2:80\"]')"
    await page.until(f"{emptied}.innerText.includes('no server gets connections')")
    assert await page.eval(f"{emptied}.querySelector('.more').innerText") == ""


async def test_a_new_link_works_in_the_tab_of_a_used_one(page, show):
    seen = await show(config())
    await page.eval("sessionStorage.clear()")
    await page.open("about:blank")
    await page.open(f"http://127.0.0.1:{seen.server.port}/#once=used")
    await page.until("document.querySelector('#entry-trouble').innerText.includes('already used')")
    await page.type("12 €")
    await page.press("Enter")
    await page.until("document.querySelector('#entry[open] #entry-trouble').innerText.includes('ASCII')")
    await page.open(seen.address)
    await page.until(f"{ROWS} === 2 && !document.querySelector('#entry').open")


async def test_the_page_follows_the_rights_of_its_token(page, show, tmp_path):
    admin, shop = "the-token-of-the-admin", "the-token-of-the-shop"
    tokens = tmp_path / "tokens"
    tokens.touch(0o600)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        listen = Endpoint(parse_address("127.0.0.1"), probe.getsockname()[1])
    seen = await show(config().replace(" lb_algo wlc", " name shop\n lb_algo wlc", 1))
    await set_by_a_colleague(tmp_path, server="10.0.1.1", action="drain", reason="private")

    async with contextlib.AsyncExitStack() as stack:
        listener = TcpListener(seen.daemon.runtime.backend, log.internal_error)
        stack.push_async_callback(listener.close)
        stack.push_async_callback(page.open, "about:blank")

        async def set_tokens(line):
            tokens.write_text(f"{line}\n")
            await listener.configure(ControlApi(listen=listen, tokens=str(tokens)))

        await set_tokens(f"admin operator {admin}")
        await page.open(f"http://{listen}/#token={admin}")
        await page.until("document.querySelector('#who').innerText === 'admin · operator'")
        await page.click("#row-0")
        await page.until(DRAIN)

        await set_tokens(f"admin read-only {admin}")
        await page.until(f"document.querySelector('#detail .server') && !{DRAIN}")
        await page.until("document.querySelector('#events').innerText.includes('private')")
        assert await page.eval("document.querySelector('#overrides button')") is None

        await set_tokens(f"shop operator {shop} services=shop")
        await page.until("document.querySelector('#entry').open")
        await page.type(shop)
        await page.press("Enter")
        await page.until(f"{ROWS} === 1 && {DRAIN}")
        assert "10.0.1." not in await page.eval("document.body.textContent")


async def test_a_result_is_in_view_on_a_phone_with_problems(page, show):
    seen = await show(config(services=6))
    await page.look(width=390, height=600, phone=True)
    for number in range(6):
        seen.daemon.fail(f"10.0.{number}.1:80")
        await seen.daemon.check_now(f"10.0.{number}.1:80")
    await page.until("document.querySelector('#attention-count').innerText === '6'")
    await search(page, "192.0.0.4")
    assert await page.eval(is_visible("#row-0"))


async def test_a_tablet_keeps_its_place_in_the_list(page, show):
    await show(config(services=200, servers=1))
    await page.look(width=820, height=1100)
    await page.eval("scrollTo(0, 2000)")
    await page.click("#row-45")
    await page.until(is_visible("#detail-title"))
    await page.click("#detail .close")
    await page.until("document.querySelector('#detail').hidden")
    assert await page.eval("scrollY") == 2000


async def test_a_refresh_keeps_the_selection_the_focus_and_the_open_service(page, show):
    await show(config())
    await page.click("#row-0")
    await page.until(DRAIN)

    async def next_refresh():
        facts = "document.querySelector('#detail .facts').innerText"
        await page.eval(f"window.before = {facts}")
        await page.until(f"{facts} !== before")

    await page.eval("getSelection().selectAllChildren(document.querySelector('#detail .who b'))")
    await next_refresh()
    assert await page.eval("String(getSelection())") == ONE

    await page.eval(f"{DRAIN}.focus()")
    await page.press("Enter")
    await page.type("new disk")
    await next_refresh()
    await page.press("Enter")
    await page.until("document.querySelector('#detail .drained')")
    assert await page.eval(f"document.activeElement === {DRAIN}")

    await page.eval("document.querySelector('#skip').focus()")
    await page.press("Enter")
    await next_refresh()
    assert await page.eval(
        "document.activeElement.id === 'rows' && !document.querySelector('#detail').hidden"
    )
    assert page.complaints == []


@pytest.mark.parametrize("fails", [False, True])
async def test_a_check_with_a_long_url_is_legible_on_a_phone(page, show, fails):
    check = f"HTTP_GET {{\n retry 0\n url {{\n path /{'health' * 30}\n }}\n }}\n"
    seen = await show(config(check=check))
    await page.look(width=390, height=844, phone=True)
    if fails:
        seen.daemon.fail(ONE)
    await seen.daemon.check_now(ONE)
    await page.click("#row-0")
    said = "document.querySelector('#detail code ~ .said')"
    await page.until(f"{said}.matches('.bad')" if fails else f"{said}.innerText.startsWith('passed')")
    await page.until("document.querySelector('#events li')")
    too_wide = (
        "[...document.querySelectorAll('.panel *')].filter((e) => e.getBoundingClientRect().right > 390)"
    )
    assert await page.eval(f"{too_wide}.map((e) => e.className)") == []

"""What an operator reads on the page while draining, ending and searching."""

import asyncio
import json

import pytest
from test_page import ONE, ROW, TWO, config, is_on_first_screen, set_by_a_colleague, text_of, wait_told

from keepalive_py.daemon.overrides.successors import Successors
from keepalive_py.problem import Problem

FIND = "document.querySelector('#find')"


async def wait_text(page, selector, text):
    await page.until(
        f"document.querySelector({json.dumps(selector)})?.innerText.includes({json.dumps(text)})"
    )


async def submit_drain(page, reason, *buttons):
    for button in buttons:
        await page.click(button)
    await page.until("document.querySelector('#dialog').open")
    await page.type(reason)
    await page.press("Enter")


async def search(page, text):
    await page.eval(f"{FIND}.value = {json.dumps(text)}; {FIND}.dispatchEvent(new Event('input'))")
    return await page.eval("Number(document.querySelector('#row-0')?.getAttribute('aria-setsize') ?? 0)")


@pytest.mark.parametrize(
    ("target", "buttons"),
    [
        ({"server": ONE, "action": "disable"}, ["#row-0", f"[data-focus='drain {ONE}']"]),
        ({"node": True, "action": "drain"}, ["#node"]),
    ],
    ids=["server", "node"],
)
async def test_a_drain_asks_before_it_replaces_a_colleagues_override(page, show, tmp_path, target, buttons):
    await show(config())
    await set_by_a_colleague(tmp_path, **target, reason="repair")
    await submit_drain(page, "repair", *buttons)
    await wait_text(page, "#confirm", "Replace an override")
    await page.click("#confirm-cancel")
    await page.until("!document.querySelector('#dialog-go').disabled")
    await wait_text(page, "#overrides", "for anna")
    await page.click("#dialog-go")
    await page.click("#confirm-go")
    await wait_told(page, "This replaces: ", "for anna")
    await page.until("!document.querySelector('#overrides').innerText.includes('for anna')")
    await page.click("#overrides .drained button")
    await wait_text(page, "#confirm", "End an override")


async def test_a_drain_that_waits_says_so_and_can_be_cancelled(page, show, monkeypatch):
    seen = await show(config())
    has_begun, was_dropped = asyncio.Event(), asyncio.Event()

    async def never_a_successor(*_):
        has_begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            was_dropped.set()

    monkeypatch.setattr(Successors, "wait", never_a_successor)
    await submit_drain(page, "reboot", "#node")
    await wait_text(page, "#dialog", "Waiting for another node")
    await asyncio.wait_for(has_begun.wait(), 30)
    await page.click("#dialog-cancel")
    await asyncio.wait_for(was_dropped.wait(), 30)
    await page.click("#node")
    assert "Waiting" not in await text_of(page, "#dialog")
    assert await page.eval("document.querySelector('#dialog-trouble').hidden")
    assert not seen.daemon.announcer.task.drains.current


async def test_one_end_undoes_an_order_for_all_addresses_of_a_name(page, show, tmp_path):
    text = config().replace("delay_loop", "name shop\n delay_loop").replace("10.0.1.", "10.0.0.")
    seen = await show(text)
    await set_by_a_colleague(tmp_path, server=ONE, service="shop", action="drain", reason="job")
    await page.click("#overrides .drained button")
    await page.click("#confirm-go")
    await wait_told(page, "[192.0.0.1]:tcp:80", "[192.0.0.2]:tcp:80", "takes connections again")
    assert not seen.daemon.balancer.overrides.overrides.by_key


async def test_an_end_claims_no_traffic_for_a_removed_server(page, show, tmp_path):
    seen = await show(config())
    await set_by_a_colleague(tmp_path, server="10.0.0.3:80", action="drain")
    assert await seen.daemon.reload(config(servers=2))
    await page.until(f"{ROW}.getAttribute('aria-label').includes('2 of 2 servers')")
    await page.click("#overrides .drained button")
    await page.click("#confirm-go")
    await wait_told(page, "is not in that pool now")


async def test_attention_has_each_failed_check_and_stays_in_view(page, show):
    check = "TCP_CHECK {\nretry 0\n}\nHTTP_GET {\nretry 0\nurl {\npath /\n}\n}\n"
    server = f"real_server 10.9.0.1 80 {{\n{check}}}\n"
    lone = f"virtual_server 192.0.0.9 80 {{\nprotocol TCP\nlb_kind NAT\n{server}}}\n"
    seen = await show(config(services=1, servers=40, check=check) + lone)
    for server in (ONE, "10.9.0.1:80"):
        seen.daemon.fail(server, "refused")
        await seen.daemon.check_now(server)
    for server in (ONE, "10.9.0.1:80"):
        await wait_text(page, "#attention", f"{server} (TCP_CHECK refused")
    assert (await text_of(page, "#attention")).count("; HTTP_GET refused") == 2
    await page.click("#row-0")
    await page.until("document.querySelectorAll('#detail .server').length === 40")
    assert await is_on_first_screen(page, "#attention-title")


async def test_a_service_with_drained_servers_is_up_and_weight_0_counts_as_out(page, show, tmp_path):
    await show(config())
    await set_by_a_colleague(tmp_path, server=TWO, action="drain")
    await set_by_a_colleague(tmp_path, server="10.0.1.1:80", action="weight", weight=0)
    await wait_text(page, "[data-filter=held] .n", "2")
    assert ", up, 2 of 3 servers up" in await page.eval(f"{ROW}.getAttribute('aria-label')")
    await page.click("#row-1")
    await wait_text(page, "#detail .pill.held:not(.head .pill)", "up, at weight 0")


async def test_the_search_finds_what_commands_and_files_print(page, show):
    text = config(services=12, servers=20).replace("delay_loop", "sorry_server 10.9.9.9 80\n delay_loop", 1)
    await show(text)
    for words in ("[10.0.1.2]:tcp:80 of [192.0.0.2]:tcp:80", "10.9.9.9:80", "192.0.0.1 80", "10.0.3.19:80"):
        assert await search(page, words) == 1, words
    await page.click("#row-0")
    await wait_text(page, "#detail .server", "10.0.3.19:80")
    await page.eval("document.querySelector('#rows').focus()")
    await page.press("/")
    assert await page.eval(f"{FIND}.selectionEnd - {FIND}.selectionStart") == len("10.0.3.19:80")
    await page.click("[data-filter=trouble]")
    await wait_text(page, "#nothing", "hides 1 matching service")


async def test_a_phone_has_the_nodes_drain_above_the_services(page, show):
    await show(config(services=60, servers=1, check=""))
    await page.look(width=390, height=800, phone=True)
    top = "document.querySelector('{}').getBoundingClientRect().top".format
    await page.until(f"{top('#node')} < {top('#rows')}")


async def test_odd_addresses_and_servers_without_checks(page, show):
    await show(config(check=""))
    await page.eval("location.hash = '#/100%'")
    await wait_told(page, "100% is no longer configured")
    assert await page.eval("location.hash") == ""
    await page.click("#row-0")
    await wait_text(page, "#detail", "Drain")
    assert "Check now" not in await text_of(page, "#detail")
    assert page.complaints == []


async def test_a_used_link_signs_nobody_out_and_a_new_command_asks_for_its_link(page, show):
    seen = await show(config())
    await page.open("about:blank")
    await page.open(f"http://127.0.0.1:{seen.server.port}/#once=used")
    await page.until("document.querySelector('#link.live')")
    seen.proxy.sessions.clear()
    await wait_text(page, "#entry", "Open the newest link")


async def test_a_drain_without_a_daemon_says_so(page, show):
    seen = await show(config())
    await page.click("#node")
    await seen.server.close()
    await submit_drain(page, "reboot")
    await wait_text(page, "#dialog-trouble", "No response from the daemon")


async def test_a_folded_refusal_keeps_a_named_service_with_its_fault(page, show, monkeypatch):
    seen = await show(config())
    evidence = "TCP 192.0.0.1:80 (shop): has lost its quorum (status 404): correct it"
    problem = Problem("reload_refused", "refused", "", evidence)
    monkeypatch.setattr(seen.daemon.balancer.overrides, "problems", lambda: [problem])
    await wait_text(page, "#attention summary", "has lost its quorum (status 404)")

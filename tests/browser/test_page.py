"""The page in a real browser: what people see, press and are told when nothing comes any more."""

from __future__ import annotations

import asyncio
import json
import re
import socket
import time
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from aiohttp import ClientSession
from chromium import Page

from keepalive_py.client.blocking import Client
from keepalive_py.client_address.ebpf.counters import INSERT_COUNTERS
from keepalive_py.client_address.ebpf.inserter import OptionInserter
from keepalive_py.cluster.component import ClusterComponent
from keepalive_py.cluster.maintenance import Outage
from keepalive_py.cluster.versions import Version
from keepalive_py.config.blocks.control import ControlApi
from keepalive_py.control.http.tcp_listener import TcpListener
from keepalive_py.daemon.status import overview
from keepalive_py.net import Endpoint, parse_address
from keepalive_py.problem import Problem
from keepalive_py.sessions.replication.component import SessionReplicator
from keepalive_py.system import log
from keepalive_py.vrrp.component import VrrpComponent

if TYPE_CHECKING:  # other suites of the same run have a module of this name, too
    from conftest import Show

ONE, TWO, THREE = "10.0.0.1:80", "10.0.0.2:80", "10.0.0.3:80"
CHECKS = Path(__file__).with_name("checks.js").read_text()
ROW = "document.querySelector('#row-0')"


def config(services: int = 2, servers: int = 3, check: str = "TCP_CHECK {\n retry 0\n }\n") -> str:
    blocks = ["bgp_announcer {\n prefix 192.0.0.0/16\n uplink left {\n interface eth1\n }\n}\n"]
    for number in range(services):
        inside = "".join(
            f" real_server 10.{number // 250}.{number % 250}.{each + 1} 80 {{\n {check} }}\n"
            for each in range(servers)
        )
        blocks.append(
            f"virtual_server 192.0.{number // 200}.{number % 200 + 1} 80 {{\n delay_loop 60\n lb_algo wlc\n"
            f" lb_kind NAT\n protocol TCP\n{inside}}}\n"
        )
    return "".join(blocks)


async def text_of(page: Page, selector: str) -> str:
    return str(await page.eval(f"document.querySelector({json.dumps(selector)}).innerText"))


async def cards_of(page, selector):
    texts = await page.eval(f"[...document.querySelector('{selector}').children].map((e) => e.innerText)")
    return [" ".join(text.split()) for text in texts]


async def is_on_first_screen(page, selector):
    return await page.eval(
        f"document.querySelector('{selector}').getBoundingClientRect().bottom <= innerHeight"
    )


async def test_a_server_that_goes_down_is_seen_with_its_reason(page: Page, show: Show) -> None:
    seen = await show(config())
    await page.until(f"{ROW}.getAttribute('aria-label').includes('3 of 3 servers up')")
    seen.daemon.fail(ONE, "timeout")
    await seen.daemon.check_now(ONE)
    await page.until(f"{ROW}.getAttribute('aria-label').includes('degraded, 2 of 3 servers up')")
    assert f"{ONE} (TCP_CHECK timeout" in await text_of(page, "#attention")
    feed = await page.until("document.querySelector('#events').innerText.includes('Removing') && true")
    assert feed
    assert "timeout" in await text_of(page, "#events")
    assert await page.eval("document.querySelector('.strip .bad') !== null")
    assert page.complaints == []


async def test_members_with_copies_are_shown(page: Page, show: Show, monkeypatch: pytest.MonkeyPatch) -> None:
    """tests/kernel/test_session_replication.py has the real status, of the same form."""
    members = {
        "10.2.0.2": {"is_connected": True, "has_sent_ours": True, "delay": 0.01, "error": ""},
        "10.2.0.3": {
            "is_connected": False,
            "has_sent_ours": False,
            "delay": None,
            "error": "does not answer",
        },
    }
    status = {
        "node": "10.2.0.1", "buddy": "10.2.0.2", "can_stop": False, "members": members, "connections": 7,
        "copies_held": 5, "events": {},
    }  # fmt: skip
    monkeypatch.setattr(SessionReplicator, "status", lambda _: status)
    await show(config())
    await page.until("document.querySelector('#network').innerText.includes('member 10.2.0.3')")
    shown = await text_of(page, "#network")
    assert "has copies of our connections" in shown
    assert "does not answer" in shown
    assert "Connections have no copies" in await text_of(page, "#attention")
    assert page.complaints == []


async def test_client_addresses_are_counted(page: Page, show: Show, monkeypatch: pytest.MonkeyPatch) -> None:
    """tests/kernel/test_toa.py has the real counters, of the same form."""
    counters = dict.fromkeys(INSERT_COUNTERS, 0) | {"inserted_syn": 1234, "forged": 2, "no_room": 1}
    status = {"interfaces": ["eth0"], "services": 2, "trouble": "eth1 is missing", "counters": counters}
    problem = Problem("toa_not_inserted", "no client addresses", "", status["trouble"], "see the log")
    monkeypatch.setattr(OptionInserter, "status", lambda _: status)
    monkeypatch.setattr(OptionInserter, "problems", lambda _: [problem])
    await show(config())
    await page.until("!document.querySelector('#client-addresses').hidden")
    shown = await text_of(page, "#client-addresses")
    assert shown == "Client addresses (TOA): 2 services, 1,234 connections, 2 forged, 1 no room"
    assert "eth1 is missing. Remedy: " in await text_of(page, "#attention")


async def test_a_failed_version_is_brief_and_goes_with_its_edit(page, show, monkeypatch):
    node = {"version": "1.0", "servers": 6, "down_count": 0, "addresses": [], "version_running": 6}
    failure = "lvs1: TCP 192.0.2.1:80: has lost its quorum (status 404): correct it. If this is meant, say so"
    status = {"name": "web", "node": "lvs1", "error": "", "maintenance": None, "disagreements": {}}
    status["newest_version"] = Version(7, good=6, failure=failure).as_json()
    status["nodes"] = {"lvs1": {**node, "refused": True}}
    monkeypatch.setattr(ClusterComponent, "status", lambda _: status)
    await show(config())
    attention = "document.querySelector('#attention').innerText"
    await page.until(f"{attention}.includes('(status 404)')")
    assert "correct it" not in await text_of(page, "#attention")
    await page.until(
        f"(document.querySelector('#attention details').open = true) && {attention}.includes('say so')"
    )
    status["nodes"] = {"lvs1": {**node, "refused": False}}
    await page.until(f"!{attention}.includes('Version 7')")

    # A pause comes with the command that ends it.
    status["nodes"] = {"lvs1": node, "lvs2": {**node, "hold": "hold-1"}}
    status["own_texts"] = {"nodes": ["lvs1"], "command": "put --version 6 --confirm put-2"}
    await page.until(f"{attention}.includes('put --version 6 --confirm put-2')")
    assert "keepalive-ctl reload --confirm hold-1" in await text_of(page, "#attention")


async def test_the_nodes_of_the_cluster_are_shown(
    page: Page, show: Show, monkeypatch: pytest.MonkeyPatch
) -> None:
    """tests/cluster has a real one."""
    node = {"version": "1.0", "generation": 3, "refused": False, "servers": 6, "down_count": 0}
    node |= {"connection_rate": 250, "has_critical_problem": False}
    outage = Outage("lvs2", "drained", "anna", "new kernel", 1.0)
    status = {
        "name": "web",
        "node": "lvs1",
        "error": "no leader",
        "maintenance": asdict(outage),
        "newest_version": Version(7, failure="lvs2: reload refused").as_json(),
        "nodes": {
            "lvs1": {**node, "addresses": ["192.0.2.1"]},
            "lvs2": {**node, "addresses": [], "down_count": 1, "connection_rate": 750},
        },
        "missing_nodes": ["lvs3"],
        "disagreements": {ONE: ["lvs2"]},
    }
    monkeypatch.setattr(ClusterComponent, "status", lambda _: status)
    monkeypatch.setattr(
        ClusterComponent, "problems", lambda _: [Problem("etcd", "unreachable", "", "no leader")]
    )
    await show(config())
    await page.until("document.querySelector('#cluster').innerText.includes('Cluster web')")
    attention = await text_of(page, "#attention")
    assert await cards_of(page, "#nodes") == [
        "lvs3 missing It has not reported to etcd.",
        "lvs1 (this node) unknown ≈ 250 new connections a second, 25 % of all"
        " 1 address · generation 3 · release 1.0",
        "lvs2 unknown ≈ 750 new connections a second, 75 % of all"
        " 0 addresses · generation 3 · release 1.0 1 of 6 servers down",
    ]
    assert await is_on_first_screen(page, "#nodes")
    for text in (
        "no leader",
        "lvs2 is drained",
        "Version 7",
        "reload refused",
        f"{ONE}",
        "down only for lvs2",
    ):
        assert text in attention
    status["error"] = ""
    await page.until("document.querySelector('#nodes').innerText.includes('serving')")
    assert (await cards_of(page, "#nodes"))[2].startswith("lvs2 drained")
    assert page.complaints == []


async def test_vrrp_has_a_tile_beside_that_of_bgp(
    page: Page, show: Show, monkeypatch: pytest.MonkeyPatch
) -> None:
    instances = [{"instance": "a", "state": "MASTER"}, {"instance": "b", "state": "FAULT"}]
    monkeypatch.setattr(VrrpComponent, "status", lambda _: {"instances": instances})
    await show(config())
    await page.until("document.querySelector('#tiles').innerText.includes('1 fault')")
    assert "VRRP master 1 of 2" in " ".join((await text_of(page, "#tiles")).split())
    assert page.complaints == []


async def test_it_asks_nobody_else(page: Page, show: Show) -> None:
    seen = await show(config())
    own = f"http://127.0.0.1:{seen.server.port}/"
    assert [each for each in page.asked if not each.startswith(own)] == []
    async with ClientSession() as session, session.get(own) as answer:
        policy = answer.headers["Content-Security-Policy"]
        body = await answer.text()
    assert "default-src 'none'" in policy
    assert "unsafe" not in policy
    assert "style=" not in body
    assert "onclick" not in body
    assert page.complaints == []


async def test_an_operator_drains_and_undrains_by_keyboard(page: Page, show: Show) -> None:
    seen = await show(config())
    await page.eval("document.querySelector('#rows').focus()")
    await page.press("Enter")
    await page.until(
        "document.querySelector('#detail .server') && document.activeElement.id === 'detail-title'"
    )
    await page.eval(f"document.querySelector('[data-focus=\"drain {ONE}\"]').focus()")
    await page.press("Enter")
    await page.until(
        "document.querySelector('#dialog').open && document.activeElement.id === 'dialog-reason'"
    )
    await page.press("Enter")  # without a reason it does not go on
    assert await page.eval("document.querySelector('#dialog').open")
    await page.type("new disk")
    await page.press("Enter")
    await page.until("!document.querySelector('#dialog').open")
    await seen.daemon.expect_service("TCP 192.0.0.1:80", {ONE: 0, TWO: 1, THREE: 1})
    await page.until("document.querySelector('.drained')?.innerText.includes('new disk')")
    await page.until("document.querySelector('[data-filter=held] .n').innerText === '1'")
    await page.click("#detail .drained button")
    await page.until("!document.querySelector('.drained')")
    await seen.daemon.expect_service("TCP 192.0.0.1:80", {ONE: 1, TWO: 1, THREE: 1})
    await page.press("Escape")
    await page.until("document.querySelector('#detail').hidden && document.activeElement.id === 'rows'")
    assert page.complaints == []


async def test_a_service_whose_servers_are_all_drained_is_not_well(page: Page, show: Show) -> None:
    seen = await show(config(services=1))
    for server in (ONE, TWO, THREE):
        order = {"action": "drain", "server": server, "force": True}
        await page.eval(
            f"import('/page/api.js').then((api) => api.ask('POST', '/v1/overrides', {json.dumps(order)}))"
        )
    await page.until(f"{ROW}.getAttribute('aria-label').includes('no server gets connections')")
    assert "no server gets connections: 3 drained" in await text_of(page, "#attention")
    await page.until("document.querySelector('#attention').innerText.includes('3 drained. Remedy: ')")
    assert await page.eval("document.querySelectorAll('#attention li').length") == 1
    assert seen.daemon.balancer.services[0].quorum_up
    assert page.complaints == []


async def test_a_refusal_does_not_suggest_what_the_page_cannot_do(page: Page, show: Show) -> None:
    await show(config(services=1))
    for server in (ONE, TWO, THREE):
        order = json.dumps({"action": "drain", "server": server})
        request = f"import('/page/api.js').then((api) => api.ask('POST', '/v1/overrides', {order}))"
        refusal = await page.eval(f"{request}.then(() => '', (error) => error.message)")
    assert refusal.endswith("use keepalive-ctl with --force")


async def set_by_a_colleague(tmp_path, **body):
    client = Client(str(tmp_path / "control.sock"))
    await asyncio.to_thread(client.post, "/v1/overrides", **body, on_behalf_of="anna")


async def wait_told(page, *texts):
    for text in texts:
        await page.until(f"document.querySelector('#toast').innerText.includes({json.dumps(text)})")


@pytest.mark.parametrize(
    ("target", "buttons"),
    [
        ({"server": ONE, "action": "disable"}, ["#row-0", f"[data-focus='drain {ONE}']"]),
        ({"server": "10.0.0.1", "action": "weight", "weight": 5}, ["#row-0", f"[data-focus='drain {ONE}']"]),
        ({"vip": "192.0.0.1", "action": "drain"}, ["[data-focus='address 192.0.0.1']"]),
        ({"node": True, "action": "drain"}, ["#node"]),
    ],
    ids=["disable", "weight", "address", "node"],
)
async def test_each_button_ends_its_own_override_and_asks_for_a_colleagues(
    page, show, tmp_path, target, buttons
):
    await show(config())
    await set_by_a_colleague(tmp_path, **target, reason="compromised")
    await page.until("document.querySelector('#overrides').innerText.includes('for anna: compromised')")
    for button in buttons:
        await page.click(button)
    await page.until("document.querySelector('#dialog').open")
    await page.type("  ")
    await page.press("Enter")
    await page.type("mine")
    await page.press("Enter")
    await wait_told(page, "Set: ", ": mine.")
    place = "#detail" if "server" in target else "#overrides"
    await page.click(f"{place} [data-focus$=': mine']")
    await wait_told(page, "Ended: ", ": mine. This still holds: ", "compromised")
    await page.until(f"document.querySelectorAll('{place} .drained').length === 1")
    for answer, left in (("#confirm-cancel", ["compromised"]), ("#confirm-go", [])):
        await page.click(f"{place} [data-focus$=': compromised']")
        await page.click(answer)
        await page.until("!document.querySelector('#confirm').open")
        if not left:
            await wait_told(page, "Ended: ", "compromised. ")
            await page.until("!document.querySelector('.drained')")
        listing = await asyncio.to_thread(Client(str(tmp_path / "control.sock")).get, "/v1/overrides")
        assert [row["reason"] for row in listing["overrides"] + listing["addresses"]] == left
    assert page.complaints == []


async def test_a_question_that_is_cancelled_and_opened_again_at_once_can_be_answered(page, show, tmp_path):
    await show(config())
    await set_by_a_colleague(tmp_path, server=ONE, action="drain")
    button = "document.querySelector('#overrides button')"
    await page.until(button)
    await page.eval(f"{button}.click(); document.querySelector('#confirm-cancel').click(); {button}.click()")
    await page.eval("new Promise((done) => requestAnimationFrame(() => setTimeout(done)))")
    await page.click("#confirm-go")
    await wait_told(page, "Ended: ")


async def test_the_second_click_of_a_double_click_does_nothing(page, show, tmp_path):
    await show(config())
    await set_by_a_colleague(tmp_path, server=ONE, action="drain")
    button = "document.querySelector('#overrides button')"
    await page.until(button)
    for count in (2, 1):
        await page.eval(
            f"{button}.dispatchEvent(new MouseEvent('click', {{bubbles: true, detail: {count}}}))"
        )
        assert await page.eval("document.querySelector('#confirm').open") == (count == 1)


async def test_an_operator_drains_one_address_by_keyboard(page: Page, show: Show) -> None:
    seen = await show(config())
    await page.eval("document.querySelector('[data-focus=\"address 192.0.0.1\"]').focus()")
    await page.press("Enter")
    await page.until("document.querySelector('#dialog').open")
    await page.type("moves to another node")
    await page.press("Enter")
    told = "document.querySelector('#attention').innerText"
    await page.until(f"{told}.includes('192.0.0.1 is drained')")
    work = seen.daemon.announcer.task
    assert work is not None
    assert list(work.drains.current) == ["192.0.0.1"]
    focused = "document.activeElement.dataset.focus === 'address 192.0.0.1'"
    await page.until(f"{focused} && document.activeElement.innerText.startsWith('192.0.0.1 ')")
    await page.eval("document.querySelector('#overrides button').focus()")
    await page.press("Enter")
    await page.until(f"{told} === 'No problems.'")
    assert not work.drains.current
    assert page.complaints == []


async def test_a_reload_that_was_refused_is_said_with_its_place(page: Page, show: Show) -> None:
    seen = await show(config())
    assert not await seen.daemon.reload("virtual_server 192.0.0.1 eighty {\n}\n")
    await page.until("document.querySelector('#attention').innerText.includes('The last reload was refused')")
    assert "`eighty` is not a number" in await text_of(page, "#attention")
    assert await seen.daemon.reload(config())
    await page.until("!document.querySelector('#attention').innerText.includes('refused')")
    assert page.complaints == []


async def test_a_daemon_that_is_gone_is_not_mistaken_for_a_healthy_one(page: Page, show: Show) -> None:
    seen = await show(config())
    await seen.daemon.stop()
    await page.until("document.querySelector('#link.lost') && !document.querySelector('#banner').hidden")
    assert "No response from the daemon" in await text_of(page, "#banner")
    assert await page.eval("document.body.classList.contains('lost')")


async def test_a_link_works_once_and_strangers_get_nothing(page: Page, show: Show) -> None:
    seen = await show(config())
    assert "once" not in str(await page.eval("location.href"))
    own, used = f"http://127.0.0.1:{seen.server.port}", {"once": "x"}
    async with ClientSession() as session:
        for method, path, headers, status in (
            ("GET", "/v1/status", {}, 401),
            ("GET", "/v1/status", {"Authorization": "Bearer guess"}, 401),
            ("POST", "/v1/overrides", {}, 401),
            ("GET", "/", {"Host": "evil.example"}, 403),
            ("POST", "/v1/overrides", {"Origin": "http://evil.example"}, 403),
            ("POST", "/session", {"Sec-Fetch-Site": "cross-site"}, 403),
            ("POST", "/session", {}, 401),
        ):
            async with session.request(method, own + path, headers=headers, json=used) as answer:
                assert (path, headers, answer.status) == (path, headers, status)
    assert page.asked.count(f"{own}/session") == 1


async def test_without_a_token_the_page_asks_for_one(page: Page, show: Show) -> None:
    seen = await show(config())
    (token,) = seen.proxy.sessions
    await page.eval("sessionStorage.clear()")
    await page.open("about:blank")
    await page.open(f"http://127.0.0.1:{seen.server.port}/")
    await page.until("document.querySelector('#entry')?.open")
    assert await page.eval("document.querySelectorAll('.row').length") == 0
    await page.type("guessed")
    await page.press("Enter")
    await page.until(
        "document.querySelector('#entry').open && document.querySelector('#entry-trouble').innerText"
    )
    assert await page.eval("document.querySelector('#banner').hidden")  # the daemon did answer
    await page.type(token)
    await page.press("Enter")
    await page.until("document.querySelector('#link.live') && document.querySelectorAll('.row').length === 2")
    await page.until("document.querySelectorAll('#events li').length > 0")
    assert await page.eval("document.cookie") == ""


async def test_a_flood_of_events_is_cut_and_said(page: Page, show: Show) -> None:
    seen = await show(config())
    for number in range(6000):
        seen.daemon.balancer.event_log.record("flood", f"number {number}")
    await page.until("document.querySelector('#events').innerText.includes('number 5999')")
    assert int(await page.eval("document.querySelectorAll('#events li').length")) <= 300
    assert page.complaints == []


async def test_ten_thousand_servers_are_no_burden(page: Page, show: Show) -> None:
    """Only rows in sight exist, and no turn of the page's loop takes long."""
    await show(config(1000, 10, check=""))
    await page.until("document.querySelector('[data-filter=all] .n').innerText === '1000'")
    assert int(await page.eval("document.querySelectorAll('.row').length")) < 60
    await page.eval(
        "window.longest = 0; new PerformanceObserver((seen) => { for (const each of seen.getEntries())"
        " longest = Math.max(longest, each.duration) }).observe({type: 'longtask'})"
    )
    await page.eval("document.querySelector('#rows').focus()")
    await page.press("End")
    await page.until("document.querySelector('.row.here b').innerText === '192.0.4.200:80'")
    await page.eval("document.querySelector('#find').focus()")
    await page.type("10.2.7.")
    await page.until("document.querySelector('#row-0 b').innerText === '192.0.2.108:80'")
    assert await page.eval("document.querySelectorAll('.row').length") == 1
    assert float(await page.eval("longest")) < 2000
    assert page.complaints == []


@pytest.mark.parametrize(
    ("width", "height", "phone"), [(1440, 900, False), (820, 1100, False), (390, 844, True)]
)
async def test_nothing_is_cut_off_at_any_width(
    page: Page, show: Show, width: int, height: int, phone: bool
) -> None:
    seen = await show(config())
    seen.daemon.fail(ONE)
    await seen.daemon.check_now(ONE)
    await page.look(width=width, height=height, phone=phone, dark=phone)
    await page.until("document.querySelector('.strip .bad') !== null")
    assert await page.eval("document.documentElement.scrollWidth <= innerWidth")
    await page.click("#row-0")
    await page.until("document.querySelectorAll('#detail .server').length === 3")
    assert await page.eval("document.documentElement.scrollWidth <= innerWidth")
    await page.eval(CHECKS)
    assert await page.eval("overlapping()") == []
    assert await page.eval("cutOff()") == []
    assert await page.eval("document.querySelector('#host').offsetWidth > 0")
    assert await page.eval("illegible()") == []
    assert await page.eval("nameless()") == []


async def test_short_requests_show_as_new_connections(page: Page, show: Show, monkeypatch) -> None:
    def counters(*_):
        return {"connections": round(time.time() * 50)}

    monkeypatch.setattr(overview, "service_counters", counters)
    await show(config())
    await page.until(f"/, (4\\d|5\\d) new a second/.test({ROW}.getAttribute('aria-label'))")
    assert re.search(
        r"New connections \d+ a second 0 active", " ".join((await text_of(page, "#tiles")).split())
    )
    assert page.complaints == []


async def test_a_plain_pair_shows_nothing_of_bgp(page: Page, show: Show, monkeypatch) -> None:
    master = {"instance": "a", "state": "MASTER", "addresses": ["192.0.2.1"], "reason": "no adverts received"}
    monkeypatch.setattr(VrrpComponent, "status", lambda _: {"instances": [master]})
    await show(config().partition("}\n}\n")[2])
    await page.until("document.querySelector('#instances').innerText.includes('master')")
    assert "adverts" not in await text_of(page, "#instances")
    assert "Uplinks" not in await text_of(page, "#tiles")
    assert await page.eval("document.querySelector('#network-panel').hidden")


@pytest.mark.parametrize(("width", "height"), [(1440, 900), (390, 844)])
async def test_a_node_with_only_vrrp_shows_its_instances_first(page, show, monkeypatch, width, height):
    """tests/browser/make_picture.py shows a real pair."""
    backup = {
        "instance": "web", "state": "BACKUP", "addresses": ["192.0.2.1"], "interface": "eth0",
        "priority": 150, "effective_priority": 90, "master": "10.0.0.2", "master_priority": 100,
        "trackers": {"script nginx": -60, "interface eth1": 0},
        "failed_trackers": {"script nginx": "script nginx failed"},
    }  # fmt: skip
    master = {"instance": "mail", "state": "MASTER", "priority": 100, "effective_priority": 100}
    monkeypatch.setattr(VrrpComponent, "status", lambda _: {"instances": [master, backup]})
    await show("global_defs {\n router_id lb1\n}\n")
    await page.look(width=width, height=height, phone=width < 700)
    assert await cards_of(page, "#instances") == [
        "web backup 90 priority, configured 150 192.0.2.1 on eth0 The master is 10.0.0.2, with priority 100."
        " script nginx failed Tracks interface eth1",
        "mail master 100 priority",
    ]
    assert await is_on_first_screen(page, "#instances")
    visible = "[...document.querySelectorAll('.tile, .services')].filter((e) => e.getClientRects().length)"
    assert await page.eval(f"{visible}.length") == 0
    await page.eval(CHECKS)
    assert await page.eval("[...cutOff(), ...illegible()]") == []
    assert page.complaints == []


async def test_a_large_pool_lists_its_failed_servers_first(page, show):
    seen = await show(config(services=1, servers=200))
    failed = ["10.0.0.150:80", "10.0.0.199:80"]
    for server in failed:
        seen.daemon.fail(server)
        await seen.daemon.check_now(server)
    await page.until(f"{ROW}.getAttribute('aria-label').includes('198 of 200')")
    widths = await page.eval("[...document.querySelectorAll('.strip i')].map((bar) => bar.offsetWidth)")
    assert widths[0] < sum(widths) / 20
    await page.click("#row-0")
    await page.until("document.querySelectorAll('#detail .server').length === 200")
    names = await page.eval("[...document.querySelectorAll('#detail .who b')].map((b) => b.textContent)")
    assert names[:3] == [*failed, ONE]
    assert page.complaints == []


async def test_a_service_is_shown_and_found_by_its_name(page, show):
    await show(config().replace(" lb_algo wlc", " name shop-https\n lb_algo wlc", 1))
    assert await text_of(page, "#row-0 b") == "shop-https 192.0.0.1:80"
    await page.eval("document.querySelector('#find').focus()")
    await page.type("shop")
    await page.until("document.querySelectorAll('.row').length === 1")


async def test_a_refused_reload_has_the_suggestion(page: Page, show: Show) -> None:
    seen = await show(config())
    assert not await seen.daemon.reload(config().replace("delay_loop", "delay_lop"))
    await page.until("document.querySelector('#attention').innerText.includes('did you mean `delay_loop`?')")


async def test_a_limited_token_gets_a_page_with_its_services(page, show, tmp_path):
    token = "the-token-of-the-shop"
    tokens = tmp_path / "tokens"
    tokens.write_text(f"shop operator {token} services=shop\n")
    tokens.chmod(0o600)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        listen = Endpoint(parse_address("127.0.0.1"), probe.getsockname()[1])
    seen = await show(config().replace(" lb_algo wlc", " name shop\n lb_algo wlc", 1))
    listener = TcpListener(seen.daemon.runtime.backend, log.internal_error)
    try:
        await listener.configure(ControlApi(listen=listen, tokens=str(tokens)))
        await page.open(f"http://{listen}/#token={token}")
        await page.until(f"location.port === '{listen.port}' && {ROW} !== null")
        assert await page.eval("document.querySelectorAll('.row').length") == 1
        await page.click("#row-0")
        await page.until("document.querySelectorAll('#detail .server').length === 3")
        assert not re.search("undefined|NaN|null", await text_of(page, "body"))
        assert page.complaints == []
    finally:
        await page.open("about:blank")
        await listener.close()


async def test_a_node_is_shown_beside_services_and_vrrp(page, show, monkeypatch):
    node = {"version": "0.10.0", "generation": 3, "refused": False, "servers": 6, "down_count": 0}
    status = {"name": "web", "node": "lvs1", "nodes": {"lvs2": node}, "disagreements": {}}
    instance = {"instance": "mail", "state": "MASTER", "priority": 100, "effective_priority": 100}
    monkeypatch.setattr(ClusterComponent, "status", lambda _: status)
    monkeypatch.setattr(VrrpComponent, "status", lambda _: {"instances": [instance]})
    await show(config())
    assert await cards_of(page, "#nodes") == [
        "lvs2 no address Its traffic is unknown. 0 addresses · generation 3 · release 0.10.0"
    ]
    assert await cards_of(page, "#instances") == ["mail master 100 priority"]
    assert await is_on_first_screen(page, "#row-0")
    assert page.complaints == []

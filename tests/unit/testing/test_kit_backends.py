"""Real checks of unchanged addresses, against backends of the test."""

from __future__ import annotations

import asyncio
import time

import pytest
from aiohttp import web

from keepalive_py.checkers import REGISTRY
from keepalive_py.testing import Answer, DescribedServer, described, self_signed

SERVER = "10.0.0.1:80"
URL = "url {\n path /health\n status_code 200\n}"
CHECKS = {
    "TCP_CHECK": "",
    "TCP_CHECK half open": "half_open\nbindto 10.0.0.250\nbind_if eth9\nfwmark 5",
    "HTTP_GET": "proxy_protocol v2\nurl {\n path /a\n status_code 204\n}\nurl {\n path /b\n regex ^alive$\n}",
    "SSL_GET": f"tls_verify\ntls_ca /etc/ssl/absent.pem\nurl {{\n path /\n digest {'0' * 32}\n}}",
    "SMTP_CHECK": "",
    "DNS_CHECK": "",
    "UDP_CHECK": "require_reply 01XX03\nmin_reply_length 9",
    "PING_CHECK": "",
    "TOA_CHECK": "",
    "AGENT_CHECK": "connect_port 9999\nagent_send hello\nagent_required",
    "REDIS_CHECK": "password secret",
}


def service(check="HTTP_GET", body=URL, *, server="10.0.0.1 80", more=""):
    return f"""
virtual_server 192.0.2.10 80 {{
    delay_loop 1
    warmup 0
    connect_timeout 2
    lvs_sched rr
    lvs_method NAT
    protocol TCP
    alpha
    {more}
    real_server {server} {{
        {check.split()[0]} {{
            {body}
        }}
    }}
}}
"""


def application(handler):
    app = web.Application()
    app.router.add_get("/health", handler)
    return app


@pytest.fixture
def start(live_daemon, virtual_clock):
    async def start(config, **options):
        lb = await live_daemon(config, clock=virtual_clock, **options)
        await lb.advance(10)
        return lb

    return start


async def is_up(lb):
    return bool((await lb.table())["TCP 192.0.2.10:80"])


@pytest.mark.parametrize("check", CHECKS)
async def test_the_default_backend_passes_each_check_until_it_is_switched_off(start, check):
    lb = await start(service(check, CHECKS[check]))
    assert await is_up(lb)
    backend = lb.backend(SERVER)
    assert backend.hits > 0 or check == "PING_CHECK"
    await backend.set_behaviour("hang" if check in ("DNS_CHECK", "UDP_CHECK") else "blackhole")
    await lb.advance(30)
    await lb.expect_event("server_down", reason="timeout")
    await backend.serve()
    await lb.advance(30)
    assert await is_up(lb)


@pytest.mark.parametrize("check", [name for name in CHECKS if not name.startswith(("TCP", "PING"))])
async def test_a_backend_that_fails_fails_its_check(start, check):
    lb = await start(service(check, CHECKS[check]))
    await lb.backend(SERVER).fail()
    await lb.advance(30)
    assert not await is_up(lb)


async def test_the_content_counts_once_the_test_has_set_it(start):
    lb = await start(service(body="url {\n path /\n regex ^alive$\n}"))
    for body, expected in ((b"dead", False), (b"alive", True)):
        lb.backend(SERVER).answers["/"] = Answer(body=body)
        await lb.advance(10)
        assert await is_up(lb) == expected


@pytest.mark.parametrize(
    ("line", "mistake", "reason"),
    [
        ("", "", None),
        ("path /health", "path /healthz", "status"),
        ("status_code 200", "status_code 204", "status"),
        ("virtualhost shop", "virtualhost www", "status"),
        ("connect_timeout 2", "connect_timeout 1", "timeout"),
        ("status_code 200", "regex ^ready", "regex"),
    ],
)
@pytest.mark.parametrize("check", ["HTTP_GET", "SSL_GET"])
async def test_an_application_shows_the_mistakes_of_a_check(start, check, line, mistake, reason):
    async def health(request):
        await asyncio.sleep(1.5)
        assert request.remote == "127.0.0.1"
        return web.Response(text="alive", status=200 if request.host == "shop" else 421)

    config = service(check, more="virtualhost shop").replace("    alpha\n", "").replace(line, mistake)
    lb = await start(config, backends=application(health))
    await lb.advance(20)
    assert [event.reason for event in lb.events if event.kind == "server_down"] == [reason] * bool(reason)


async def test_the_host_header_has_the_address_of_the_file(start):
    lb = await start(service(server="2001:db8::1 80").replace("192.0.2.10", "2001:db8::10"))
    assert b"Host: [2001:db8::1]:80\r\n" in lb.backend("[2001:db8::1]:80").requests[0]


@pytest.mark.slow
async def test_time_stands_while_the_application_works_in_a_thread(start):
    async def health(request):
        await asyncio.to_thread(time.sleep, 0.02)
        return web.Response(body=bytes(300_000))

    assert await is_up(await start(service(), backends=application(health)))


@pytest.mark.slow
async def test_one_server_of_an_application_fails_in_real_time(live_daemon):
    async def health(request):
        return web.Response()

    config = service() + service(server="10.0.0.2 80").replace("192.0.2.10", "192.0.2.11")
    lb = await live_daemon(config, backends=application(health))
    await lb.backend("10.0.0.2:80").fail()
    await lb.expect_table({"TCP 192.0.2.10:80": {SERVER: 1}, "TCP 192.0.2.11:80": {}}, within=60)


@pytest.mark.parametrize("name", [SERVER, "10.0.0.1:8081", "10.0.0.1"])
async def test_a_scripted_server_is_named_by_real_server_target_or_address(start, scripted_server, name):
    web = await scripted_server("http")
    lb = await start(service(body=f"connect_port 8081\n{URL}"), backends={name: web})
    assert web.hits > 0
    assert lb.backend(SERVER) is lb.backend("10.0.0.1:8081") is web


@pytest.mark.slow
async def test_a_scripted_server_needs_tls_for_ssl_get(live_daemon, scripted_server, tmp_path):
    config = service("SSL_GET").replace("    alpha\n", "")
    plain = await live_daemon(config, backends=await scripted_server("http"))
    secure = await live_daemon(
        service("SSL_GET"), backends=await scripted_server("http", tls=self_signed(tmp_path))
    )
    await plain.expect_event("server_down", reason="tls", within=60)
    await secure.expect_event("server_up", within=60)


async def test_loopback_is_real_unless_the_test_asks_for_backends(start):
    config = service(server="127.0.0.1 1")
    assert not await is_up(await start(config))
    assert await is_up(await start(config, backends={}))


async def test_an_address_that_the_test_names_is_really_checked(start):
    config = service(server="127.0.0.2 1")
    lb = await start(config, backends={}, reach=["127.0.0.2"])
    assert not await is_up(lb)
    with pytest.raises(LookupError, match="no backend"):
        lb.backend("127.0.0.2:1")


async def test_a_reload_brings_backends_for_new_servers_and_paths(start):
    lb = await start(service())
    await lb.reload(
        service(body=URL.replace("200", "301")) + service(server="10.0.0.2 80").replace(".10 ", ".11 ")
    )
    await lb.advance(10)
    await lb.expect_table({"TCP 192.0.2.10:80": {SERVER: 1}, "TCP 192.0.2.11:80": {"10.0.0.2:80": 1}})


@pytest.mark.parametrize("runs", [True, False])
async def test_a_misc_check_runs_unless_the_test_says_otherwise(start, tmp_path, runs):
    lb = await start(service("MISC_CHECK", f'misc_path "/usr/bin/touch {tmp_path}/ran"'), run_scripts=runs)
    assert await is_up(lb)
    assert (tmp_path / "ran").exists() == runs


async def test_mistakes_of_the_test_are_named(start, mock_daemon):
    with pytest.raises(LookupError, match="no check goes to 10.0.0.7:80; checked: 10.0.0.1:80"):
        await start(service(), backends={"10.0.0.7:80": web.Application()})
    with pytest.raises(TypeError, match="no scripted server"):
        await start(service(), backends={SERVER: "http"})
    with pytest.raises(RuntimeError, match="set their results"):
        (await mock_daemon(service())).backend(SERVER)


@pytest.mark.parametrize("is_described", [False, True])
@pytest.mark.parametrize("kind", ["REDIS_CHECK", "DNS_CHECK"])
async def test_a_check_of_a_protocol_without_a_dialogue_follows_the_behaviour_of_its_backend(
    start, monkeypatch, kind, is_described
):
    monkeypatch.setattr(REGISTRY[kind].config, "SPEAKS", "novel")
    monkeypatch.setattr(described, "KINDS", described._server_kinds())
    options = {"servers": [DescribedServer(SERVER, "novel")]} if is_described else {}
    lb = await start(service(kind, ""), **options)
    assert await is_up(lb)
    await lb.backend(SERVER).set_behaviour("fail")
    await lb.advance(20)
    assert not await is_up(lb)

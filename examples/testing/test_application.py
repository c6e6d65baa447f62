"""The real checks of the production file, against the application that the real servers run."""

import asyncio
from pathlib import Path

from aiohttp import web

from keepalive_py.testing import DescribedServer

CONFIG = Path(__file__).parent / "production" / "keepalived.conf"
SHOP = "TCP 192.0.2.10:443"
ONE, TWO = "10.0.0.1:443", "10.0.0.2:443"


def create_shop(health_path: str = "/health", seconds: float = 0.0) -> web.Application:
    """Stands for your own application."""

    async def health(request: web.Request) -> web.Response:
        await asyncio.sleep(seconds)
        return web.Response(status=200 if request.host == "shop.example.org" else 421)

    shop = web.Application()
    shop.router.add_get(health_path, health)
    return shop


async def test_the_application_passes_its_checks(live_daemon, virtual_clock):
    servers = [DescribedServer(each, app=create_shop(), tls=True) for each in (ONE, TWO)]
    lb = await live_daemon(CONFIG, servers=servers, clock=virtual_clock)
    await lb.advance(20)
    await lb.expect_service(SHOP, {ONE: 1, TWO: 1})
    assert lb.backend(ONE).requests[0].startswith(b"GET /health ")


async def test_a_wrong_health_path_is_caught(live_daemon, virtual_clock):
    """The next version of the application has moved its page, and the configuration has not followed."""
    lb = await live_daemon(CONFIG, backends={ONE: create_shop("/healthz")}, clock=virtual_clock)
    await lb.advance(20)
    await lb.expect_event("server_down", server=ONE, reason="status")
    await lb.expect_service(SHOP, {TWO: 1})  # it has the default backend, which passes


async def test_a_page_that_is_too_slow_is_caught(live_daemon, virtual_clock):
    lb = await live_daemon(CONFIG, backends={ONE: create_shop(seconds=4)}, clock=virtual_clock)
    await lb.advance(20)
    await lb.expect_event("server_down", server=ONE, reason="timeout")

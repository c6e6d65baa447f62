"""Described servers. `lab.planted_mistakes` compares them with real ones."""

import pytest
from aiohttp import web

from keepalive_py.testing import DescribedServer, self_signed

ONE = "10.0.0.1:80"
URL = "url {\npath /\n}"
VERIFY = f"{URL}\ntls_verify\ntls_ca /etc/keepalived/certificate.pem\nsni_name"
SILENT, CLOSED = "connect_ip 10.0.0.9", "connect_port 81"


def service(kind, body=""):
    pace = "delay_loop 9\nwarmup 0\nfall 1\nconnect_timeout 1\nlb_algo rr\nlb_kind NAT\nprotocol TCP"
    server = f"real_server 10.0.0.1 80 {{\n{kind} {{\n{body}\n}}\n}}"
    return f"virtual_server 192.0.2.10 80 {{\n{pace}\n{server}\n}}\n"


async def outcome(lb):
    await lb.advance(5)
    return [event.reason for event in lb.events if event.kind in ("check_passed", "check_failed")]


@pytest.mark.parametrize(
    ("server", "kind", "body", "reason"),
    [
        ({}, "TCP_CHECK", CLOSED, "refused"),
        ({}, "TCP_CHECK", SILENT, "timeout"),
        ({}, "TCP_CHECK", "connect_ip 127.0.0.1", "timeout"),
        ({}, "PING_CHECK", SILENT, "timeout"),
        ({}, "DNS_CHECK", "", "refused"),
        ({}, "DNS_CHECK", SILENT, "timeout"),
        ({}, "HTTP_GET", f"{URL}\nproxy_protocol v1", "status"),
        ({}, "SSL_GET", f"{VERIFY} shop.test", "tls"),
        ({}, "MYSQL_CHECK", "username u", "bad-answer"),
        ({"tls": True}, "SSL_GET", f"{VERIFY} shop.test", "tls"),
        (
            {"tls": "*.shop.test", "proxy_protocol": True},
            "SSL_GET",
            f"{VERIFY} a.shop.test\nproxy_protocol v1",
            "recovered",
        ),
        ({"protocol": "dns"}, "DNS_CHECK", "", "recovered"),
        ({"protocol": "dns"}, "PING_CHECK", "", "recovered"),
        ({"protocol": "dns"}, "TCP_CHECK", "", "refused"),
        ({"protocol": "udp"}, "UDP_CHECK", "require_reply", "recovered"),
        ({"protocol": "smtp"}, "SMTP_CHECK", "", "recovered"),
        ({"protocol": "agent", "pages": {"": "down"}}, "AGENT_CHECK", "connect_port 80", "agent"),
        ({"protocol": "tcp", "pages": {"": "SSH-2.0\r\n"}}, "EXPECT_CHECK", "expect SSH-2", "recovered"),
        ({"protocol": "pgsql"}, "PGSQL_CHECK", "username u", "recovered"),
        ({"protocol": "grpc", "tls": True}, "GRPC_CHECK", "tls", "recovered"),
        ({"protocol": "grpc", "tls": True}, "GRPC_CHECK", "", "tls"),
        ({"protocol": "grpc"}, "GRPC_CHECK", "tls", "tls"),
    ],
)
async def test_a_check_meets_only_what_is_described(live_daemon, virtual_clock, server, kind, body, reason):
    servers = [DescribedServer(ONE, **{"pages": {"": "ok"}, **server})]
    assert await outcome(await live_daemon(service(kind, body), servers=servers, clock=virtual_clock)) == [
        reason
    ]


@pytest.mark.slow
async def test_an_application_behind_a_certificate_of_the_checkout(mock_pair, tmp_path):
    async def page(request):
        return web.Response()

    app, path = web.Application(), tmp_path / "keepalived.conf"
    app.router.add_get("/", page)
    path.write_text(service("SSL_GET", f"{VERIFY} ${{_INSTANCE}}.test"))
    pair = await mock_pair(
        path, "a", "b", servers=[DescribedServer(ONE, app=app, tls=self_signed(tmp_path, "a.test"))]
    )
    assert await outcome(pair["a"]) == ["recovered"]
    await pair["b"].expect_event("server_down", reason="tls")
    await pair["a"].backend("[10.0.0.1]:tcp:80").refuse()
    await pair.advance(9)
    await pair["a"].expect_event("server_down", reason="refused")


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"endpoint": "10.0.0.1"}, "is not as"),
        ({"endpoint": "fd00::1:80"}, "is not as"),
        ({"protocol": "https"}, "mean http"),
        ({"protocol": "dns", "tls": True}, "neither TLS"),
        ({"protocol": "smtp", "app": web.Application()}, "protocol http"),
    ],
)
def test_an_impossible_description_is_refused(arguments, text):
    with pytest.raises(ValueError, match=text):
        DescribedServer(**{"endpoint": ONE, **arguments})

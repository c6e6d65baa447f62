"""`http_header` and `proxy_protocol` in the configuration."""

import asyncio

import pytest
from lab.verdicts import first_verdict

from keepalive_py.checkers import REGISTRY
from keepalive_py.cli import ctl
from keepalive_py.config.build import load
from keepalive_py.config.language.source import Documents
from keepalive_py.config.preprocess.line_reader import ReadOptions
from keepalive_py.config.redact import redact
from keepalive_py.health.verdict import PASSED
from keepalive_py.wire.proxy import LOCAL_V2

URL = "url {\npath /\n}"


def text_of(kind, *lines, port=80):
    head = "virtual_server 192.0.2.1 80 {\nlb_algo rr\nlb_kind NAT\nprotocol TCP\n"
    return head + "\n".join((f"real_server 127.0.0.1 {port} {{", f"{kind} {{", *lines, "}", "}", "}\n"))


def loaded(*lines, **options):
    return load("/c", Documents({"/c": text_of(*lines, **options)}), ReadOptions(), REGISTRY)


def check_of(*lines, **options):
    return loaded(*lines, **options).config.virtual_servers[0].real_servers[0].checks[0]


@pytest.mark.parametrize("words", ["hush", '"a b" hush', "Host hush", "content-length: hush", 'X "hush\x01"'])
def test_a_wrong_header_is_an_error_that_does_not_quote_it(words):
    result = loaded("HTTP_GET", f"http_header {words}", URL)
    assert result.exit_status == 5
    assert "hush" not in repr(result.diagnostics)


@pytest.mark.parametrize(
    "command", ["export new", "fmt --flat new", "diff old new", "explain 192.0.2.1:80 new"]
)
def test_no_command_shows_a_header(command, tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("old", "new"):
        url = f"url {{\npath /\nhttp_header X-Key hush-{name}\n}}"
        (tmp_path / name).write_text(text := text_of("HTTP_GET", f'http_header A "hush {name}"', url))
    ctl.main(["config", *command.split()])
    printed = capsys.readouterr()
    assert "HTTP_GET" in printed.out
    assert "hush" not in printed.out + printed.err + redact({"": text})[""]


@pytest.mark.parametrize(
    ("kind", "one", "other"),
    [
        ("HTTP_GET", f"http_header A 1\n{URL}", f"http_header A 2\n{URL}"),
        ("HTTP_GET", "url {\npath /\nhttp_header A 1\n}", "url {\npath /\nhttp_header A 2\n}"),
        ("SSL_GET", f"tls_verify\n{URL}", URL),
        ("SSL_GET", f"proxy_protocol v1\n{URL}", URL),
        ("TCP_CHECK", "proxy_protocol v1", "proxy_protocol v2"),
    ],
)
def test_other_requests_share_no_probe_but_keep_their_state_at_a_reload(kind, one, other):
    first, second, key = check_of(kind, one), check_of(kind, other), REGISTRY[kind].sharing_key
    assert key(first) != key(second)
    assert first.identity() == second.identity()


@pytest.mark.parametrize("version", ["v1", "v2"])
async def test_a_tcp_check_sends_the_proxy_header(version):
    seen = asyncio.get_running_loop().create_future()

    async def read(reader, writer):
        seen.set_result((await reader.read(), writer.get_extra_info("peername")[1]))
        writer.close()

    async with await asyncio.start_server(read, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        assert await first_verdict(check_of("TCP_CHECK", f"proxy_protocol {version}", port=port)) == PASSED
        data, source = await asyncio.wait_for(seen, 20)
    line = f"PROXY TCP4 127.0.0.1 127.0.0.1 {source} {port}\r\n".encode()
    assert data == (line if version == "v1" else LOCAL_V2)


def test_half_open_has_no_connection_for_the_proxy_header():
    assert "conflict" in [
        each.code for each in loaded("TCP_CHECK", "half_open", "proxy_protocol v2").diagnostics
    ]

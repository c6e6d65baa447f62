"""The interface for Python programs."""

import asyncio
import sys

import pytest
from lab.first_day import assert_examples_work, service

from keepalive_py.library import ConfigError, Control, NotAnswered, RequestRejected, load, run_checks
from keepalive_py.testing import Options

HTTP = "HTTP_GET {\nurl {\npath /\n}\n}"


@pytest.fixture
def file(tmp_path):
    return tmp_path / "keepalived.conf"


def test_the_examples(tmp_path):
    assert_examples_work(sys.executable, tmp_path)


def test_a_missing_or_wrong_file_is_an_error(file):
    with pytest.raises(ConfigError, match=file.name):
        load(file)
    file.write_text("include /etc/keepalived/web.conf\n")
    file.with_name("web.conf").write_text(service(("10.0.0.1 80", "wieght 1")))
    with pytest.raises(ConfigError, match=r"web.conf:7.*wieght"):
        load(file)


async def test_each_check_has_a_result_also_if_it_cannot_run(file, scripted_server):
    good, bad = await scripted_server("http"), await scripted_server("http")
    await bad.fail()
    scripts = "MISC_CHECK {\nmisc_path /bin/false\n}\nMISC_CHECK {\nmisc_path /nonexistent\n}"
    pool = "dns_pool web.test 80 {\nallowed_network 10.3.0.0/16\nTCP_CHECK {\n}\n}"
    file.write_text(service((good, HTTP), (bad, HTTP), ("127.0.0.9 80", scripts), more=pool))

    results = await run_checks(load(file))

    assert [each.result for each in results] == ["passed", "failed", "failed", "unknown", "unknown"]
    assert len(await run_checks(load(file), server=bad.endpoint)) == 1
    with pytest.raises(LookupError):
        await run_checks(load(file), server="127.0.0.8")


async def test_cancelled_checks_end(file, scripted_server):
    server = await scripted_server("http")
    await server.hang()
    file.write_text(service((server, HTTP)))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(run_checks(load(file)), 0.1)
    assert not [task for task in asyncio.all_tasks() if "try_server" in repr(task)]


async def test_refusals_and_the_drain_of_a_node(live_daemon, tmp_path):
    daemon = Control(tmp_path / "control")
    with pytest.raises(NotAnswered):
        await daemon.status()
    announcer = "bgp_announcer {\nprefix 192.0.2.0/24\nannounce_after 0\ndrain_time 600\n}\n"
    lb = await live_daemon(
        service(("10.0.0.1 80", "")) + announcer,
        options=Options(control=str(tmp_path / "control"), keep_table=True),
    )
    await lb.expect_announced("192.0.2.10")

    with pytest.raises(RequestRejected):
        await daemon.drain("10.0.0.1")
    with pytest.raises(TypeError):
        await daemon.drain()
    with pytest.raises(TimeoutError, match="still announced"):
        await daemon.drain(node=True, wait=0.001)
    await daemon.undrain(node=True)
    await lb.expect_announced("192.0.2.10")
    await daemon.drain("10.0.0.1", force=True)
    assert "no_server" in {problem.kind for problem in await daemon.problems()}


async def test_a_server_of_many_services_gets_no_burst_of_checks(tmp_path):
    waiting, counts = set(), []

    async def answer(reader, writer):
        waiting.add(writer)
        counts.append(len(waiting))
        await reader.readuntil(b"\r\n\r\n")
        await asyncio.sleep(0.05)
        waiting.remove(writer)
        writer.write(b"HTTP/1.0 200 OK\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        body = f"lb_algo rr\nlb_kind NAT\nprotocol TCP\nreal_server 127.0.0.1 {port} {{\n{HTTP}\n}}\n"
        file = tmp_path / "keepalived.conf"
        file.write_text("".join(f"virtual_server 192.0.2.{n} 80 {{\n{body}}}\n" for n in range(1, 21)))
        results = await run_checks(load(file))

    assert [each.result for each in results] == ["passed"] * 20
    assert max(counts) <= 4

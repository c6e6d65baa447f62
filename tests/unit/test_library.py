"""The interface for Python programs."""

import asyncio
import contextlib
import dataclasses
import os
import subprocess
import sys

import pytest
from lab.first_day import assert_examples_work, service

from keepalive_py.library import (
    ConfigError,
    Control,
    NotAnswered,
    RequestRejected,
    load,
    run_checks,
    watch_checks,
)
from keepalive_py.testing import Options

HTTP = "HTTP_GET {\nurl {\npath /\n}\n}"


@pytest.fixture
def file(tmp_path):
    return tmp_path / "keepalived.conf"


@pytest.mark.slow
def test_the_examples(tmp_path):
    assert_examples_work(sys.executable, tmp_path)


def test_a_missing_or_wrong_file_is_an_error(file):
    with pytest.raises(ConfigError, match=file.name):
        load(file)
    file.write_text("include /etc/keepalived/web.conf\n")
    file.with_name("web.conf").write_text(service(("10.0.0.1 80", "wieght 1")))
    with pytest.raises(ConfigError, match=r"web.conf:7.*wieght"):
        load(file)


def test_a_file_that_the_daemon_runs_is_loaded(file):
    old = service(("10.0.0.1 80", "TCP_CHECK {\nnb_get_retry 3\n}"), more="nat_mask 255.255.255.0")
    file.write_text(old.replace("lvs_method NAT", ""))
    assert len(load(file).warnings) == 3
    file.write_text(service(("10.0.0.1 80", "wieght 1")))
    with pytest.raises(ConfigError, match="strict=False"):
        load(file)
    assert "wieght" in load(file, strict=False).warnings[0]
    file.write_text(service(("10.0.0.1 80", "weight")))
    with pytest.raises(ConfigError, match="needs a value"):
        load(file, strict=False)


def test_blocks_have_their_effective_settings_and_their_lines(file):
    checks = f"{HTTP}\nMISC_CHECK {{\nmisc_path /nonexistent\n}}\nREDIS_CHECK {{\npassword hunter2\n}}"
    pool = "dns_pool web.test 80 {\nallowed_network 10.3.0.0/16\nTCP_CHECK {\n}\n}"
    file.write_text("include web.conf\n")
    included = file.with_name("web.conf")
    included.write_text(service(("10.0.0.1 8080", checks), more=f"name shop\nweight 4\ndelay_loop 7\n{pool}"))
    configuration = load(file)

    shop = configuration.virtual_server("shop")
    (server,) = shop.real_servers
    assert configuration.virtual_servers == (shop,)
    assert configuration.services == {shop.id: [server.id]}
    assert (shop.address, shop.port, shop.protocol, shop.settings["lb_algo"]) == (
        "192.0.2.10",
        80,
        "TCP",
        "wrr",
    )
    assert (server.address, server.port, server.weight, server.file, server.line) == (
        "10.0.0.1",
        8080,
        4,
        str(included),
        13,
    )
    assert [(each.kind, each.line) for each in server.checks] == [
        ("HTTP_GET", 14),
        ("MISC_CHECK", 19),
        ("REDIS_CHECK", 22),
    ]
    http = server.checks[0].settings
    assert (http["delay_loop"], http["connect_port"], http["url"][0]["path"]) == (7, 8080, "/")
    assert [(each.name, each.checks[0].kind) for each in shop.dns_pools] == [("web.test", "TCP_CHECK")]
    assert "hunter2" not in repr(dict(server.checks[2].settings))
    with pytest.raises(dataclasses.FrozenInstanceError):
        server.weight = 1
    with pytest.raises(TypeError):
        http["url"][0]["path"] = "/other"
    with pytest.raises(LookupError, match="shpo"):
        configuration.virtual_server("shpo")


@pytest.mark.slow
def test_the_lines_of_a_template_are_its_own(file):
    template = file.with_name("lb.conf.j2")
    template.write_text("{# a\nb #}\n" + service(("10.0.0.1 80", "")))
    shop = load(template).virtual_servers[0]
    assert (shop.file, shop.line) == (str(template), 3)


async def next_of(events, kind):
    """Return the next event of a kind, after the kinds of those before it."""
    kinds = []
    async with asyncio.timeout(60):
        async for event in events:
            if event.kind == kind:
                return kinds, event
            kinds.append(event.kind)
    raise AssertionError(kinds)


@pytest.mark.slow
async def test_watched_checks_have_retries_and_a_quorum(file, scripted_server):
    server = await scripted_server("http")
    check = HTTP.replace("url", "retry 2\ndelay_before_retry 0.01\nlog_all_failures\nurl")
    file.write_text(service((server, check), more="delay_loop 0.05"))
    async with contextlib.aclosing(watch_checks(load(file))) as events:
        await next_of(events, "check_passed")
        await server.fail()
        kinds, down = await next_of(events, "server_down")
        assert kinds == ["attempt_failed"] * 3 + ["check_failed"]
        assert (down.service, down.reason) == ("[192.0.2.10]:tcp:80", "status")
        await next_of(events, "quorum_lost")
        await server.serve()
        await next_of(events, "quorum_gained")


async def test_watched_checks_leave_the_host_alone_and_say_what_cannot_run(file, tmp_path):
    number, mark = tmp_path / "number", tmp_path / "mark"
    top = f"track_file n {{\nfile {number}\ninit_file 0\n}}\nbfd_instance b {{\nneighbor_ip 127.0.0.9\n}}\n"
    checks = "FILE_CHECK {\ntrack_file n\nweight 0\n}\nBFD_CHECK {\nname b\n}\n"
    checks += "MISC_CHECK {\nmisc_path /nonexistent\n}"
    file.write_text(top + service(("10.0.0.1 80", f'{checks}\nnotify_down "/bin/touch {mark}"')))
    async with contextlib.aclosing(watch_checks(load(file))) as events:
        unknown = [(await next_of(events, "check_unknown"))[1].check for _ in range(2)]
        assert (unknown, number.exists()) == (["MISC_CHECK", "BFD_CHECK"], False)
        number.write_text("1\n")
        await next_of(events, "server_down")
    assert not mark.exists()
    with pytest.raises(LookupError):
        await anext(watch_checks(load(file), service="shpo"))


EMBEDDING = """
import asyncio, logging, os, pathlib, signal, structlog, sys, uvloop
from keepalive_py.library import load, run_checks, watch_checks

def state():
    handlers = [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGCHLD)]
    children = pathlib.Path(f"/proc/self/task/{os.getpid()}/children").read_text()
    return handlers, children, len(asyncio.all_tasks()), logging.root.handlers[:], structlog.is_configured()

async def watch(configuration, kinds):
    async for event in watch_checks(configuration):
        kinds.put_nowait(event.kind)

async def main():
    configuration, before, kinds = load("keepalived.conf"), state(), asyncio.Queue()
    print(*(each.result for each in await run_checks(configuration)))
    task = asyncio.create_task(watch(configuration, kinds))
    seen = set()
    while not seen >= {"check_passed", "check_unknown", "server_down"}:
        seen.add(await kinds.get())
    task.cancel()
    await asyncio.wait([task])
    print(task.cancelled(), state() == before or (state(), before))

(uvloop if sys.argv[1] == "uvloop" else asyncio).run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_checks_in_a_program_log_nothing_and_leave_nothing_behind(file, tmp_path, loop):
    (tmp_path / "checks.py").write_text("def up(target):\n    print('noise')\n    return True\n")
    user = "user root" if os.geteuid() == 0 else ""
    calls = [f"PYTHON_CHECK {{\ncall {tmp_path}/checks.py:{name}\n{user}\n}}" for name in ("up", "absent")]
    checks = [*calls, "MISC_CHECK {\nmisc_path /bin/false\n}"]
    servers = [(f"127.0.0.{number} 80", check) for number, check in enumerate(checks, 1)]
    file.write_text(service(*servers, more="delay_loop 0.1"))
    command = [sys.executable, "-W", "error", "-c", EMBEDDING, loop]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert (done.stdout, done.stderr) == ("passed unknown failed\nTrue True\n", "noise\n")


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


@pytest.mark.slow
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


@pytest.mark.slow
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

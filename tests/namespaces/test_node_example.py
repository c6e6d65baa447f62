"""examples/node with real packets. Only its state directory is the test's."""

import contextlib
import subprocess
import sys
from collections import Counter
from pathlib import Path

from aiohttp import web
from lab.site import TIMEOUT, Site

from keepalive_py.lab.waiting import equal

EXAMPLE = Path(__file__).parents[2] / "examples/node"
VIP = "192.0.2.10"


def serve(stack, host, failing):
    async def answer(request):
        is_failing = request.path == "/health" and host.name in failing
        return web.Response(text=f"{host.name} {request.remote}", status=503 if is_failing else 200)

    async def start():
        runner = web.ServerRunner(web.Server(answer, access_log=None))
        await runner.setup()
        await web.TCPSite(runner, "0.0.0.0", 80).start()
        stack.callback(lambda: host.run(runner.cleanup()))

    host.run(start())


def test_the_checks_move_the_weights_and_the_address(tmp_path):
    def is_on_loopback():
        return VIP in site.node.output(["ip", "address", "show", "lo"])

    def answers():
        command = ["sh", "-c", f"for each in 1 2 3 4 5 6; do curl -sm 2 {VIP}; echo; done"]
        return [line.split() for line in site.client.output(command).splitlines() if line]

    def shares():
        return Counter(name for name, _ in answers())

    failing = set()
    with contextlib.closing(Site(tmp_path, "FNAT")) as site, contextlib.ExitStack() as stack:
        for server in site.servers:
            serve(stack, server, failing)
        site.router.ip(f"route add {VIP} via 10.2.0.1")
        site.node.ip(
            "link add kadrain type bridge", "link add kahold type bridge"
        )  # the kernel may lack dummy
        text = (EXAMPLE / "keepalived.conf").read_text()
        site.start(text.replace("rule any\n", f'rule any\nstate_directory "{tmp_path}"\n'))
        equal(is_on_loopback, True, within=TIMEOUT, what=site.daemon.tail)
        equal(shares, {"rs1": 4, "rs2": 2}, within=TIMEOUT, what=site.daemon.tail)
        assert all(source.startswith("10.2.0.5") for _, source in answers())
        assert [row for row in site.daemon.status()["problems"] if row["severity"] != "note"] == []

        failing.add("rs2")  # for MISC_CHECK
        equal(shares, {"rs1": 6}, within=TIMEOUT, what=site.daemon.tail)
        failing.add("rs1")  # for HTTP_GET
        equal(is_on_loopback, False, within=TIMEOUT, what=site.daemon.tail)


def test_the_file_of_the_real_servers_names_the_ttm_module():
    command = [Path(sys.executable).with_name("keepalive-ctl"), "toa", "status", "-f", EXAMPLE / "toa.conf"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert done.stdout.startswith("bce_ttm (ttm): not loaded"), done

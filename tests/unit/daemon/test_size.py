"""Ten thousand real servers: memory, and that no turn of the loop is long."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

MEMORY_LIMIT = 120 * 1024  # kB
SECOND_CONFIG = 24 * 1024  # kB more while a reload holds the old files and files that are all new
# The most calls in one turn: about half of what the work takes in one piece.
RELOAD_TURN_LIMIT = 600_000
READ_TURN_LIMIT = 100_000
TESTS = Path(__file__).parents[2]

PROGRAM = """
import asyncio, json, os, sys
from pathlib import Path
from keepalive_py.system.gc_control import gc_frozen_after, loading_config
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.reload.loading import load
from keepalive_py.daemon.status import dump
from keepalive_py.probing import subscriptions
from keepalive_py.testing.in_process import InProcessDaemon, InProcessEnvironment
from work import CountingSelector
import structlog
structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(50))
assert subscriptions.START_DELAY
subscriptions.START_DELAY = 1e6
subscriptions.Probes.check_now = lambda *_: None
options = Options(config_file=sys.argv[1])

async def main():
    with gc_frozen_after():
        stage = InProcessEnvironment(Path(os.path.dirname(sys.argv[1])))
        daemon = InProcessDaemon(options, stage, load(options))
        await daemon.begin()
    started = dump.resident_kilobytes()
    with loading_config():
        fresh = await asyncio.to_thread(load, options)
    await asyncio.sleep(0)
    with selector.calls:
        await daemon.reloader.activate(fresh)
        await asyncio.sleep(0)
        reload_turn, selector.longest_turn = selector.longest_turn, 0
        daemon.balancer.writer.schedule_read()
        await daemon.balancer.writer.wait_synced()
        read_turn = selector.longest_turn
    entries = sum(len(entry.destinations) for entry in (await stage.dataplane.read()).values())
    print(json.dumps([entries, started, dump.resident_kilobytes(), reload_turn, read_turn]))
    await daemon.end()

selector = CountingSelector()
with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(selector)) as runner:
    runner.run(main())
"""


@pytest.mark.release  # too long for CI
@pytest.mark.slow
def test_ten_thousand_real_servers(tmp_path: Path) -> None:
    config = tmp_path / "lb.conf"
    config.write_text("".join(virtual_server(number) for number in range(1000)))
    command = [sys.executable, "-c", PROGRAM, str(config)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, cwd=TESTS)
    assert done.returncode == 0, done.stderr
    entries, started, reloaded, reload_turn, read_turn = json.loads(done.stdout)
    assert entries == 10_000
    assert started <= MEMORY_LIMIT
    assert reloaded - started <= SECOND_CONFIG
    assert reload_turn <= RELOAD_TURN_LIMIT
    assert read_turn <= READ_TURN_LIMIT


def virtual_server(number: int) -> str:
    servers = "".join(
        f" real_server 127.1.{number // 25}.{number % 25 * 10 + each} 80 {{\n"
        "  TCP_CHECK {\n   connect_timeout 3\n   retry 3\n  }\n }\n"
        for each in range(10)
    )
    head = f"virtual_server 10.0.{number // 250}.{number % 250} 80 {{\n"
    return f"{head} delay_loop 6\n lb_algo rr\n lb_kind NAT\n protocol TCP\n{servers}}}\n"

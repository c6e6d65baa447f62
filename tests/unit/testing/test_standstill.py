"""A test that waits for the virtual clock fails with advice, and one that waits for real work does not."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from keepalive_py.library import Control, Editor
from keepalive_py.testing import Options, standstill

ANNOUNCER = "bgp_announcer {\nprefix 192.0.2.0/24\ninterface lo\nrule any\n}\n"
SERVICE = (
    "virtual_server 192.0.2.%d 80 {\nprotocol TCP\nlb_algo rr\nlb_kind DR\nreal_server 10.0.0.1 80 {}}\n"
)


@pytest.fixture(autouse=True)
def short_timeout(monkeypatch):
    monkeypatch.setattr(standstill, "TIMEOUT", 0.1)


@pytest.fixture
async def control(tmp_path, live_daemon, virtual_clock):
    """A fixture starts the daemon, so the test runs in another task. An announced service is to go."""
    main = tmp_path / "keepalived.conf"
    main.write_text(ANNOUNCER + SERVICE % 10 + SERVICE % 11)
    lb = await live_daemon(main, options=Options(control=str(tmp_path / "s")))
    await lb.advance(10)
    with Editor(main) as editor:
        editor.remove_service("192.0.2.11:80")
    return Control(tmp_path / "s")


@pytest.mark.slow
@pytest.mark.parametrize("wrap", [lambda call: call, asyncio.create_task, asyncio.gather])
async def test_a_reload_that_waits_for_the_clock_fails_with_the_remedy(control, wrap, monkeypatch):
    monkeypatch.setattr(standstill, "PATIENCE", float("inf"))
    with pytest.raises(RuntimeError, match=r"virtual_clock\.run"):
        await wrap(control.reload())


@pytest.mark.slow
async def test_the_remedy_works(control, virtual_clock):
    assert await virtual_clock.run(control.reload()) == ["- virtual_server 192.0.2.11 80 TCP"]


@pytest.mark.slow
async def test_a_thread_or_a_process_may_take_longer(virtual_clock):
    await asyncio.to_thread(time.sleep, 0.3)
    process = await asyncio.create_subprocess_exec("sleep", "0.3")
    assert await process.wait() == 0


@pytest.mark.slow
async def test_so_may_work_that_the_clock_cannot_see(virtual_clock):
    with ThreadPoolExecutor() as pool:
        assert await asyncio.wrap_future(pool.submit(time.sleep, 0.3)) is None
    process = await asyncio.create_subprocess_exec("sleep", "0.3")
    assert await asyncio.gather(process.wait()) == [0]


@pytest.mark.slow
async def test_any_other_endless_wait_fails_later(virtual_clock, monkeypatch):
    monkeypatch.setattr(standstill, "PATIENCE", 2)
    with pytest.raises(RuntimeError, match="nothing advances"):
        await asyncio.Event().wait()

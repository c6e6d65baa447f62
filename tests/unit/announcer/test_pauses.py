"""The announcer evaluates once a second while nothing changes."""

from __future__ import annotations

import pytest

from keepalive_py.announcer.task import AnnouncerTask
from keepalive_py.pytest_plugin import StartDaemon

CONFIG = """
bgp_announcer {
 prefix 192.0.2.0/24
 initial_check_timeout 10
}
virtual_server 192.0.2.10 80 {
 lb_algo rr
 lb_kind NAT
 protocol TCP
 real_server 10.0.0.1 80 {
  TCP_CHECK {
   delay_loop 5
  }
 }
}
"""


@pytest.mark.slow
async def test_a_check_that_never_runs_causes_no_extra_evaluations(
    mock_daemon: StartDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    turns = 0
    turn = AnnouncerTask._evaluate

    async def counted(work: AnnouncerTask) -> None:
        nonlocal turns
        turns += 1
        await turn(work)

    monkeypatch.setattr(AnnouncerTask, "_evaluate", counted)
    lb = await mock_daemon(CONFIG)
    lb.fail("10.0.0.1:80", "no-descriptors")
    await lb.advance(12)
    await lb.expect_announced("192.0.2.10")  # its initial_check_timeout is over
    turns = 0
    await lb.advance(60)
    assert turns <= 120  # a look a second, and what wakes it

"""Wait for the daemon that follows one that has ended. `announcer.grace` has the rule."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Callable, Collection
from typing import Final

from keepalive_py.announcer.grace import Grace, Phase, Sighting, Verdict
from keepalive_py.announcer.status_file import LeftRoutes
from keepalive_py.dataplane.table_managers import OURS, Manager, find_managers
from keepalive_py.system.subprocesses import run_blocking

__all__ = ["reason_to_stay"]

SYSTEMCTL_TIMEOUT: Final = 5.0  # s
POLL_INTERVAL: Final = 0.25  # s


def reason_to_stay(unit: str, read_routes: Callable[[], LeftRoutes]) -> str:
    """Return why the routes stay as they are, or "" once they have to give way. `unit` may be ""."""
    routes = read_routes()
    neighbours = _neighbours_of(routes)

    def look(last: Sighting) -> Sighting:
        return _ask_systemd(unit, last) if unit else _look_for_daemon(neighbours, routes, read_routes())

    sighting = look(Sighting(Phase.ABSENT))
    # A start hides how the last daemon has ended. Only its own end shows whether this is a loop of crashes.
    while routes.keeps and routes.has_stopped and sighting.phase is Phase.STARTING:
        time.sleep(POLL_INTERVAL)
        sighting = look(sighting)
    # systemd knows better than the status, which a full disk may have left as it was long ago.
    is_orderly = sighting.phase is Phase.STOPPED or (
        routes.has_stopped and sighting.phase is not Phase.CRASHED
    )
    if is_orderly and routes.keeps:
        return "the daemon has stopped in order, and has not asked for more"
    grace = Grace(time.monotonic(), has_crashed=not is_orderly)
    pids = {sighting.pid}
    while (verdict := grace.judge(sighting, time.monotonic())) is Verdict.WAIT:
        time.sleep(POLL_INTERVAL)
        sighting = look(sighting)
        pids.add(sighting.pid)
    if verdict is Verdict.IS_BACK:
        return f"{unit or 'a daemon'} runs again"
    managers = [each for each in find_managers() if each not in neighbours]
    # A start of the unit that is not ready may have claimed the table already.
    pids = {*pids, look(sighting).pid} - {0}
    others = [each for each in managers if each.pid not in pids]
    present = read_routes()
    is_new = not present.has_stopped and present.pid not in {0, routes.pid, *pids}
    if is_new and os.path.exists(f"/proc/{present.pid}"):  # as under a unit with another name
        return "a daemon has started"
    return f"{others[0]} balances the traffic of this node" if others else ""


def _neighbours_of(routes: LeftRoutes) -> list[Manager]:
    """Return the daemons that have run beside the one that has ended. They do not check its servers.

    There are none unless it is certain that the daemon of these routes has ended.
    """
    daemons = [each for each in find_managers() if each.name == OURS and each.pid]
    has_ended = routes.has_stopped or (routes.pid and all(each.pid != routes.pid for each in daemons))
    return daemons if has_ended else []


def _look_for_daemon(neighbours: Collection[Manager], first: LeftRoutes, present: LeftRoutes) -> Sighting:
    """A new daemon has written its status, or on a full disk at least claimed the table."""
    has_written = present != first and not present.has_stopped
    if has_written or any(each.name == OURS and each not in neighbours for each in find_managers()):
        return Sighting(Phase.READY)
    return Sighting(Phase.ABSENT)


def _ask_systemd(unit: str, last: Sighting) -> Sighting:
    """This uses only options and properties that systemd 219 has.

    A busy systemd may not answer. Then the `last` sighting holds, as long as its process exists.
    """
    command = ["systemctl", "show", "--property=ActiveState,SubState,Result,MainPID,ExecMainCode", unit]
    try:
        lines = run_blocking(command, SYSTEMCTL_TIMEOUT).stdout.splitlines()
    except (OSError, subprocess.SubprocessError):
        lines = []
    shown = dict(line.split("=", 1) for line in lines if "=" in line)
    state, step = shown.get("ActiveState", ""), shown.get("SubState", "")
    pid = int(shown.get("MainPID", "0"))
    if not state:
        return last if os.path.exists(f"/proc/{last.pid}") else Sighting(Phase.ABSENT)
    if state in ("active", "reloading"):
        return Sighting(Phase.READY, pid)
    if step.startswith("start"):
        return Sighting(Phase.STARTING, pid)
    if shown.get("Result") != "success":
        return Sighting(Phase.CRASHED, pid)
    # systemd forgets an inactive unit that is not enabled, and then shows success whatever has happened.
    is_known = state == "deactivating" or shown.get("ExecMainCode") == str(os.CLD_EXITED)
    return Sighting(Phase.STOPPED if is_known else Phase.ABSENT, pid)

r"""The steps from one program to the other. If one fails, those before it are undone.

    prepare -> pause the old program -> start the new one -> compare -> kill the old one
                        \_______________________________________/
                 a failure here kills the new one, and the old one continues

Each step first registers its own undoing on an ExitStack, which runs them in the reverse order.

While neither program acts as VRRP master, the `VrrpBridge` keeps the virtual addresses on loopback, and
repeats the old program's advertisements so that no other node takes over.
"""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from keepalive_py.cli.takeover.baseline import FORCE_HINT
from keepalive_py.cli.takeover.patterns import failing_patterns
from keepalive_py.cli.takeover.preparation import Preparation
from keepalive_py.cli.takeover.programs import (
    BACKUP_SUFFIX,
    KEEPALIVE_PY,
    Program,
    Running,
    find_running,
    has_ended,
    run,
    send,
    step,
    wait_until,
)
from keepalive_py.cli.takeover.vrrp_bridge import VrrpBridge
from keepalive_py.client.api import NotAnswered
from keepalive_py.client.blocking import Client
from keepalive_py.daemon.balancer.takeover import announced_takeover
from keepalive_py.errors import KeepaliveError

__all__ = ["replace"]

# Seconds for which systemd's watchdog tolerates the paused program. They cover the start of keepalived, which
# may wait for three advertisement intervals of 255 s before it becomes master.
MAX_PAUSE: Final = 1200


def replace(
    old: Running, new: Program, extra: Sequence[str], *, is_dry_run: bool = False, is_forced: bool = False
) -> None:
    """Let `new` continue with the table, the configuration and the virtual addresses of `old`.

    `extra` are more options for `new`. Raises KeepaliveError and OSError, after everything was undone."""
    step("Checking the configuration")
    plan = Preparation(old, new, extra, is_forced=is_forced)
    for line in plan.differences():
        step(f"  {line}")
    # The baseline is keepalived's state, which the new program must reach. A return to keepalived has none.
    if plan.baseline and not is_forced:
        lost = plan.baseline.lost()
        if lost:
            raise KeepaliveError(f"{new.name} would lack {', '.join(lost)}; {FORCE_HINT}")
    bridge = VrrpBridge(plan.config.vrrp_instances.values(), plan.masters_without_address())
    if bridge.masters:
        step(f"Learning the advertisements of {', '.join(bridge.masters.values())}")
        bridge.learn()
    if is_dry_run:
        for line in failing_patterns(plan.config) if plan.baseline else ():
            step(f"  {line}")
        return
    # In the block below, a daemon that starts can tell that a takeover is under way, and systemd does not
    # react to the end of either program. `plan.units` is None if systemd has not started the old program.
    ignoring_exits = plan.units.ignoring_exits() if plan.units else contextlib.nullcontext()
    with announced_takeover(), uninterrupted(), ignoring_exits:
        with bridge, contextlib.ExitStack() as undo:
            fifo_readers = plan.fifo_readers()
            pid_files = pause_old(plan, fifo_readers, bridge, undo)
            try:
                try_new(plan, bridge, undo)
            finally:
                # Whether the attempt has worked or not, what follows must not be cut short.
                ignore_interruptions()
            undo.pop_all()  # The new program has proved itself, so nothing is undone from here on.
        retire_old(plan, fifo_readers, pid_files)


def pause_old(
    plan: Preparation, readers: list[int], bridge: VrrpBridge, undo: contextlib.ExitStack
) -> list[Path]:
    """Pause the old program and the `readers` of its FIFOs by SIGSTOP. Return where its pid files are now.

    The callbacks on `undo` run in reverse order: restore the pid files, the table and the addresses, continue
    the old program, wait until it has recovered, and restore its unit.
    """
    old = plan.old
    undo.callback(restart_if_ended, old)
    if plan.units:
        plan.units.prepare(undo)
        old.set_watchdog(MAX_PAUSE)
        undo.callback(old.set_watchdog, None)  # back to the unit's own timeout
    step(f"Stopping {old.program.name} (pid {old.pid}), which keeps services and addresses")
    undo.callback(bridge.wait_recovered)
    undo.callback(send, [*readers, *reversed(old.processes())], signal.SIGCONT)
    undo.callback(step, f"Undoing: {old.program.name} continues")
    old.stop()
    send(readers, signal.SIGSTOP)
    bridge.discard_received()  # or an old advertisement would be taken for the new program's
    undo.callback(bridge.restore_addresses)
    if plan.baseline:
        # Read the table again: keepalived could still change it until it was paused.
        plan.baseline.read_table()
        undo.callback(plan.baseline.restore)
    return move_pid_files(old, undo)


def try_new(plan: Preparation, bridge: VrrpBridge, undo: contextlib.ExitStack) -> None:
    """Start the new program. Raises KeepaliveError unless it reaches the state of the old one."""
    step(f"Starting {plan.new.name}")
    undo.callback(kill_new, plan, plan.fifo_readers())
    if plan.units:
        run("systemctl", "start", plan.units.new)
    else:
        run(*plan.command, directory=plan.old.directory)
    wait_until(lambda: is_ready(plan), f"the start of {plan.new.name}")
    if bridge.masters:
        step("Waiting until it is master of the virtual addresses")
        bridge.wait_replaced()
    if plan.baseline and not plan.is_forced:
        step("Comparing addresses, table and trackers")
        plan.baseline.compare(find_running(plan.new), plan.control)
    else:
        step(f"not verified: whether {plan.new.name} has the same table and results of checks")


def retire_old(plan: Preparation, fifo_readers: list[int], pid_files: list[Path]) -> None:
    """Kill the paused program, which gives it no chance to remove services or addresses."""
    step(f"Ending {plan.old.program.name}")
    plan.old.kill()
    send(fifo_readers, signal.SIGKILL)
    for file in pid_files:
        file.unlink(missing_ok=True)
    if plan.units:
        try:
            plan.units.finish()
        except (KeepaliveError, OSError) as error:
            raise KeepaliveError(f"{plan.new.name} has taken over, but check both units: {error}") from None


def ignore_interruptions() -> None:
    """Let the takeover, or its undoing, reach its end. `uninterrupted` restores the handlers."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: None)


@contextlib.contextmanager
def uninterrupted() -> Iterator[None]:
    """Ignore SIGHUP, and turn SIGINT and SIGTERM into an exception, so that the steps are undone.

    If a signal simply ended this process, the old program would stay paused. SIGHUP gets an empty handler,
    because the new program would inherit SIG_IGN.
    """

    def interrupt(*_: object) -> None:
        raise KeepaliveError("interrupted")

    before = {
        signal.SIGHUP: signal.signal(signal.SIGHUP, lambda *_: None),
        signal.SIGTERM: signal.signal(signal.SIGTERM, interrupt),
        signal.SIGINT: signal.signal(signal.SIGINT, interrupt),
    }
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def move_pid_files(old: Running, undo: contextlib.ExitStack) -> list[Path]:
    """Rename the old program's pid files, and return their new paths.

    Otherwise the new program would find them, and exit as "already running".
    """
    moved = []
    for file in list(old.pid_files()):
        aside = file.with_name(file.name + BACKUP_SUFFIX)
        file.rename(aside)
        undo.callback(aside.replace, file)
        moved.append(aside)
    return moved


def is_ready(plan: Preparation) -> bool:
    """Tell whether the new program has started.

    If keepalive-py was started without systemd and has a control socket, its table must also be in sync.
    """
    try:
        find_running(plan.new)  # raises if it does not run yet
        is_ours_without_systemd = plan.new is KEEPALIVE_PY and not plan.units
        if not is_ours_without_systemd or plan.control is None:
            return True
        return bool(Client(plan.control).get("/v1/status")["table"]["in_sync"])
    except (KeepaliveError, NotAnswered, OSError):
        return False


def kill_new(plan: Preparation, old_readers: list[int]) -> None:
    """Kill a program that has not taken over, with its FIFO scripts, so that it cannot clean up the table."""
    with contextlib.suppress(KeepaliveError, OSError):
        new = find_running(plan.new)
        readers = set(plan.fifo_readers(new)).difference(old_readers)
        new.stop()  # SIGSTOP, so that none of its processes reacts to the death of another
        new.kill()
        send(readers, signal.SIGKILL)
    if plan.units:
        plan.units.stop_new()


def restart_if_ended(old: Running) -> None:
    """Start the old unit again if its program is gone: a script of the new one may have killed both."""
    if old.unit and has_ended(old.pid):
        run("systemctl", "restart", old.unit)

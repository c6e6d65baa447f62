"""The steps from one program to the other. If one fails, those before it are undone."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from keepalive_py.cli import options as command_line
from keepalive_py.cli.client import Client, NotAnswered
from keepalive_py.cli.output import print_diagnostics
from keepalive_py.cli.takeover.programs import (
    ASIDE,
    KEEPALIVE_PY,
    KEEPALIVED_PROGRAM,
    Program,
    Running,
    find_pids,
    find_running,
    run,
    uses_systemd,
    wait_until,
)
from keepalive_py.cli.takeover.vrrp_bridge import VrrpBridge
from keepalive_py.config.model import Config
from keepalive_py.daemon.balancer.takeover import announced_takeover
from keepalive_py.daemon.options import Options
from keepalive_py.daemon.paths import paths
from keepalive_py.daemon.reload.loading import load
from keepalive_py.errors import KeepaliveError
from keepalive_py.system.atomic_write import write_atomic
from keepalive_py.wire import vrrp

__all__ = ["replace"]

# systemd must neither start the old program again, nor call the unit failed because it was killed.
DROP_IN: Final = "[Service]\nRestart=no\nSuccessExitStatus=SIGKILL\n"
# Exit statuses of `keepalived -t`: no errors, or only scripts without script security. With 5 it would start
# too, but ignore the keywords that it does not know.
KEEPALIVED_USABLE: Final = (0, 6)
IGNORED_LINES: Final = ("unknown-keyword", "unknown-block", "not-implemented")  # codes of diagnostics
RUNTIME_UNITS: Final = Path("/run/systemd/system")


def replace(old: Running, new: Program, extra: Sequence[str]) -> None:
    """Let `new` continue with the table, the configuration and the virtual addresses of `old`.

    `extra` are more options for `new`, without systemd. Raises KeepaliveError and OSError, after everything
    was undone."""
    if pids := find_pids(new):
        raise KeepaliveError(f"{new.name} (pid {pids[0]}) runs beside {old.program.name}: stop it first")
    arguments = [*new.arguments(old.words), *extra]
    step("Checking the configuration")
    os.chdir(old.directory)
    options = command_line.parse(arguments).options
    config = check_config(new, arguments, options)
    if speaks_vrrp() and not config.vrrp_instances:
        raise KeepaliveError(f"{old.program.name} runs VRRP, and {new.name} would not with these options")
    bridge = VrrpBridge(config.vrrp_instances.values())
    if bridge.masters:
        step(f"Learning the advertisements of {', '.join(bridge.masters.values())}")
        bridge.learn()
    with (
        announced_takeover(),
        uninterrupted(),
        restart_prevented(old),
        bridge,
        contextlib.ExitStack() as undo,
    ):
        step(f"Stopping {old.program.name} (pid {old.pid}), which keeps services and addresses")
        undo.callback(old.resume)
        undo.callback(step, f"Undoing: {old.program.name} continues")
        old.stop()
        bridge.discard_received()
        files = move_pid_files(old, undo)
        step(f"Starting {new.name}")
        undo.callback(kill_if_running, new)
        start(new, arguments, old, lambda: is_ready(new, config, options))
        if bridge.masters:
            step("Waiting until it is master of the virtual addresses")
            bridge.wait_replaced()
        undo.pop_all()
        step(f"Ending {old.program.name}")
        old.kill()
        for file in files:
            file.unlink(missing_ok=True)
        if old.unit:
            run("systemctl", "--no-reload", "disable", old.unit)
            run("systemctl", "--no-reload", "enable", new.unit)


def check_config(new: Program, arguments: Sequence[str], options: Options) -> Config:
    """Return the configuration. Raises KeepaliveError if the program cannot run it."""
    loaded = load(options)
    if loaded.config is None or loaded.lacks_a_file:
        print_diagnostics(loaded.diagnostics, sys.stderr)
        raise KeepaliveError("the configuration cannot be used")
    for line in dict.fromkeys(each.summary for each in loaded.diagnostics if each.code in IGNORED_LINES):
        step(f"Warning: {line}")
    if new is KEEPALIVED_PROGRAM:
        if (
            "Keepalive_py"
            in subprocess.run([*new.command, "--version"], capture_output=True, text=True).stderr
        ):
            raise KeepaliveError("`keepalived` is a link to keepalive-py: install keepalived first")
        servers = (rs for vs in loaded.config.virtual_servers for rs in vs.real_servers)
        if any(check.alpha for rs in servers for check in rs.checks):
            step("Warning: keepalived takes servers with `alpha` out until their first check has passed")
        if loaded.config.global_defs.lvs_flush:
            raise KeepaliveError(
                "`lvs_flush` would empty the table at the start of keepalived: remove it first"
            )
        done = subprocess.run([*new.command, *arguments, "--config-test"], capture_output=True, text=True)
        if done.returncode not in KEEPALIVED_USABLE:
            raise KeepaliveError(f"keepalived has errors in its configuration:\n{done.stderr.strip()}")
    return loaded.config


def speaks_vrrp() -> bool:
    """Return whether a process in this network namespace has a raw socket for VRRP."""
    suffix = f":{vrrp.PROTOCOL_VRRP:04X}"
    lines = [
        line.split() for name in ("raw", "raw6") for line in Path("/proc/net", name).read_text().splitlines()
    ]
    return any(fields[1].endswith(suffix) for fields in lines)


def step(text: str) -> None:
    with contextlib.suppress(OSError):  # the terminal was closed
        print(text, flush=True)


@contextlib.contextmanager
def uninterrupted() -> Iterator[None]:
    """Continue if the terminal closes, and undo after Ctrl-C or SIGTERM: otherwise the old program would stay
    stopped. Handlers, unlike SIG_IGN, are not inherited by the new program."""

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


@contextlib.contextmanager
def restart_prevented(old: Running) -> Iterator[None]:
    """Change the unit of the old program, if it has one, until the end of the context."""
    if not old.unit:
        yield
        return
    file = RUNTIME_UNITS / f"{old.unit}.d" / "takeover.conf"
    file.parent.mkdir(parents=True, exist_ok=True)
    write_atomic(str(file), DROP_IN.encode(), mode=0o644)
    run("systemctl", "daemon-reload")
    try:
        yield
        wait_until(lambda: not Path(f"/proc/{old.pid}").exists(), f"the end of {old.program.name}")
    finally:
        file.unlink()
        with contextlib.suppress(OSError):  # another program has files in it
            file.parent.rmdir()
        run("systemctl", "daemon-reload")


def move_pid_files(old: Running, undo: contextlib.ExitStack) -> list[Path]:
    """Rename the pid files, with which the new program would take the old one for running. Returns the new
    paths."""
    moved = []
    for file in list(old.pid_files()):
        aside = file.with_name(file.name + ASIDE)
        file.rename(aside)
        undo.callback(aside.replace, file)
        moved.append(aside)
    return moved


def start(new: Program, arguments: Sequence[str], old: Running, is_ready: Callable[[], bool]) -> None:
    if old.unit:
        run("systemctl", "start", new.unit)
    else:
        run(*new.command, *arguments, directory=old.directory)
    wait_until(is_ready, f"the start of {new.name}")


def is_ready(program: Program, config: Config, options: Options) -> bool:
    """Return whether the program runs; ours has also compared the IPVS table."""
    try:
        find_running(program)
        control = paths(options, config.global_defs).control
        if program is not KEEPALIVE_PY or uses_systemd() or control is None:
            return True
        return bool(Client(control).get("/v1/status")["table"]["in_sync"])
    except (KeepaliveError, NotAnswered, OSError):
        return False


def kill_if_running(program: Program) -> None:
    """End a program that did not start completely, without a clean-up of the table."""
    with contextlib.suppress(KeepaliveError, OSError):
        find_running(program).kill()
    if uses_systemd():
        with contextlib.suppress(KeepaliveError):
            run("systemctl", "stop", program.unit)

"""What the daemon tells systemd (sd_notify(3), sd_watchdog_enabled(3)), and what it asks about its unit."""

from __future__ import annotations

import contextlib
import os
import re
import socket
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path

from keepalive_py.system.subprocesses import run_blocking
from keepalive_py.text import as_utf8

UPGRADE_TIMEOUT = 300  # s, for a new program to start in this process
SYSTEMCTL_TIMEOUT = 5.0  # s
OWN_VARIABLES = ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID")


class ServiceNotifier:
    """Reports the state of the daemon to systemd, if systemd started it.

    The socket is opened once and kept. Otherwise a daemon that has run out of descriptors could not send its
    watchdog messages, and systemd would kill it.
    """

    def __init__(self, environment: Mapping[str, str]) -> None:
        self.address = environment.get("NOTIFY_SOCKET", "")
        self.channel: socket.socket | None = None
        if self.address:
            self.channel = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC)
            self.channel.setblocking(False)
        self.watchdog_interval = watchdog_interval(environment)
        self.inherited = {name: environment[name] for name in OWN_VARIABLES if name in environment}

    @classmethod
    def take_over(cls) -> ServiceNotifier:
        """Read the variables and remove them from the environment, so that scripts cannot report for the
        daemon."""
        notifier = cls(os.environ)
        for name in OWN_VARIABLES:
            os.environ.pop(name, None)
        return notifier

    def give_back(self) -> None:
        """Restore the variables for the program that replaces this one in an upgrade.

        The watchdog's timeout is extended until that program calls `ready`, because on a slow or busy machine
        its start takes longer than the usual timeout.
        """
        os.environ.update(self.inherited)
        if self.watchdog_interval:
            self.send(f"WATCHDOG_USEC={UPGRADE_TIMEOUT * 1_000_000}", "WATCHDOG=1")

    def ready(self, status: str = "") -> None:
        # The timeout is sent again because `give_back` of the previous program may have extended it.
        timeout = [f"WATCHDOG_USEC={self.inherited['WATCHDOG_USEC']}"] if self.watchdog_interval else []
        self.send("READY=1", f"MAINPID={os.getpid()}", *timeout, *status_line(status))

    def reloading(self) -> None:
        """Report a reload. Type=notify-reload requires MONOTONIC_USEC."""
        self.send("RELOADING=1", f"MONOTONIC_USEC={time.clock_gettime_ns(time.CLOCK_MONOTONIC) // 1000}")

    def stopping(self) -> None:
        self.send("STOPPING=1")

    def failed(self, errno: int) -> None:
        self.send(f"ERRNO={errno}")

    def status(self, text: str) -> None:
        self.send(*status_line(text))

    def alive(self) -> None:
        self.send("WATCHDOG=1")

    def send(self, *lines: str) -> None:
        """Send one datagram without waiting."""
        if self.channel is None or not lines:
            return
        # A leading @ stands for the abstract namespace (unix(7)).
        target = "\0" + self.address[1:] if self.address.startswith("@") else self.address
        with contextlib.suppress(OSError):
            self.channel.sendto(as_utf8("\n".join(lines)), target)


def unit_in(control_groups: str) -> str:
    """Return the service that the text of /proc/PID/cgroup names, or ""."""
    named = re.search(r"(?m)^\d+:(?:name=systemd)?:.*/([^/\n]+\.service)$", control_groups)
    return named[1] if named else ""


def is_restarting() -> bool:
    """Tell whether systemd says that it stops the unit of this process in order to start it again. Blocks."""
    try:
        unit = unit_in(Path("/proc/self/cgroup").read_text(errors="replace"))
        command = ["systemctl", "--no-ask-password", "--no-legend", "--full", "list-jobs"]
        jobs = run_blocking(command, SYSTEMCTL_TIMEOUT).stdout
    except (OSError, subprocess.TimeoutExpired):
        return False
    # The columns are the job's number, its unit, its type and its state.
    return any(line.split()[1:3] == [unit, "restart"] for line in jobs.splitlines())


def status_line(text: str) -> tuple[str, ...]:
    return (f"STATUS={' '.join(text.split())}",) if text else ()


def watchdog_interval(environment: Mapping[str, str]) -> float:
    """Return half of the watchdog's timeout in seconds, or 0 if this process has none."""
    usec = environment.get("WATCHDOG_USEC", "")
    pid = environment.get("WATCHDOG_PID", "")
    if not usec.isdigit() or (pid and pid != str(os.getpid())):
        return 0.0
    return int(usec) / 2_000_000

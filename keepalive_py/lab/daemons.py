"""keepalive-py as a child process in a namespace."""

from __future__ import annotations

import http.client
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import sysconfig
from collections.abc import Callable
from http import HTTPStatus
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import urlencode

from keepalive_py.lab.namespace import LIMIT, Namespace
from keepalive_py.lab.waiting import LabError, eventually

TIMESTAMP = re.compile(
    r"^\w{3} \w{3} [ \d]\d \d\d:\d\d:\d\d \d{4}: "
)  # at the start of a line on the console


def installed_program() -> str:
    """Return keepalive-py of this Python. Outside a virtual environment, pip puts it in another directory."""
    directories = (str(Path(sys.executable).parent), sysconfig.get_path("scripts"), *os.get_exec_path())
    return shutil.which("keepalive-py", path=os.pathsep.join(directories)) or "keepalive-py"


class Child(Protocol):
    """The part of subprocess.Popen that `Daemon` needs."""

    pid: int

    def poll(self) -> int | None: ...


class Daemon:
    """A daemon in the foreground, with its configuration, log and pid files in one directory.

    This class uses only keepalived's options, so it can run either program. Set `program`, write the file
    `config`, and call `start`. By default, each wait for the daemon fails after LIMIT seconds.
    """

    program = ""

    def __init__(self, namespace: Namespace, directory: Path, *, options: tuple[str, ...] = ()) -> None:
        self.namespace = namespace
        self.directory = directory
        self.config = directory / "keepalived.conf"
        self.log = directory / "log"
        self.options = options
        self.child: Child | None = None
        self.log.touch()

    def command(self) -> list[str]:
        # -p, -c, -r and -b name the pid files of the main process, the checkers, VRRP and BFD.
        pids = [f"-{letter}{self.directory}/{letter}.pid" for letter in "pcrb"]
        return [self.program, "-n", "-l", "-D", "-f", str(self.config), *pids, *self.options]

    def start(self) -> None:
        with self.log.open("a") as log:
            self.child = self._spawn(log.fileno())

    def _spawn(self, log: int) -> Child:
        """Start the daemon in a process group of its own, so that it cannot kill the lab.

        One second after a reload, keepalived sends SIGKILL to the process group of each old script. A script
        that has not run yet is still in keepalived's own group, so that whole group is killed.
        """
        null = subprocess.DEVNULL
        return self.namespace.call(
            subprocess.Popen, self.command(), stdin=null, stdout=log, stderr=log, process_group=0
        )

    @property
    def pid(self) -> int:
        assert self.child is not None, "the daemon was not started"
        return self.child.pid

    def send(self, number: signal.Signals) -> None:
        os.kill(self.pid, number)

    def reload(self) -> None:
        self.send(signal.SIGHUP)

    def start_and_wait(self) -> None:
        """Start, and wait until the daemon logs that the table is up to date."""
        self._call_and_wait(self.start, "Startup complete")

    def reload_and_wait(self) -> None:
        """Reload, and wait until the daemon logs that the table is up to date."""
        self._call_and_wait(self.reload, "Reload complete")

    def _call_and_wait(self, action: Callable[[], None], line: str) -> None:
        old_count = self.lines().count(line)
        action()
        eventually(
            lambda: self.lines().count(line) > old_count,
            within=LIMIT,
            what=lambda: f"`{line}`; {self._describe_process()}\n{self.tail()}",
        )

    def _describe_process(self) -> str:
        status = self.exit_status()
        return "the daemon still runs" if status is None else f"the daemon has ended with status {status}"

    def stop(self) -> int:
        """Send SIGTERM, wait, and return the exit status."""
        return self.end(signal.SIGTERM)

    def kill(self) -> None:
        self.end(signal.SIGKILL)

    def end(self, number: signal.Signals) -> int:
        if self.exit_status() is None:
            self.send(number)
        return self.wait()

    def wait(self, within: float = LIMIT) -> int:
        eventually(
            lambda: self.exit_status() is not None,
            within=within,
            what=lambda: f"the end of {self.program}\n{self.tail()}",
        )
        status = self.exit_status()
        assert status is not None
        return status

    def exit_status(self) -> int | None:
        """Return None while the daemon runs, and a negative number if a signal ended it."""
        return None if self.child is None else self.child.poll()

    def lines(self) -> list[str]:
        """Return the log lines without their time."""
        text = self.log.read_text(errors="replace")
        return [TIMESTAMP.sub("", line) for line in text.splitlines()]

    def tail(self) -> str:
        return "\n".join(self.lines()[-30:])


class KeepalivePy(Daemon):
    """keepalive-py, as installed beside the running interpreter."""

    program = installed_program()

    @property
    def control(self) -> Path:
        """Return the path of the control socket."""
        return self.directory / "control.sock"

    def command(self) -> list[str]:
        return [*super().command(), "--control", str(self.control)]

    def drain(self) -> None:
        """Drain the node, whether or not another takes over.

        Raises LabError. This uses the API, because starting keepalive-ctl would take longer.
        """
        self._request("POST", "/v1/overrides", '{"action": "drain", "node": true, "force": true}')

    def undrain(self) -> None:
        self._request("DELETE", "/v1/overrides?node=true")

    def override(self, action: str, server: str, service: str, weight: int | None = None) -> None:
        """Drain, disable or weight a real server on this node. Raises LabError."""
        body = {"action": action, "server": server, "service": service, "local": True}
        self._request(
            "POST", "/v1/overrides", json.dumps(body if weight is None else {**body, "weight": weight})
        )

    def end_override(self, server: str, service: str) -> None:
        self._request("DELETE", f"/v1/overrides?{urlencode({'server': server, 'service': service})}")

    def status(self) -> dict[str, Any]:
        """Return the answer of `/v1/status`. Raises LabError."""
        answer: dict[str, Any] = json.loads(self._request("GET", "/v1/status"))
        return answer

    def _request(self, method: str, resource: str, body: str = "") -> str:
        connection = http.client.HTTPConnection("localhost")
        # With its `sock` set, the connection uses this Unix socket and does not connect to localhost.
        with socket.socket(socket.AF_UNIX) as connection.sock:
            connection.sock.settimeout(LIMIT)
            connection.sock.connect(str(self.control))
            connection.request(method, resource, body, {"Content-Type": "application/json"})
            response = connection.getresponse()
            text = response.read().decode()
            if response.status != HTTPStatus.OK:
                raise LabError(f"{method} {resource}: {text}")
            return text

    def withdraw(self, state_directory: Path) -> None:
        """Withdraw the addresses at once, as an operator can."""
        ctl = Path(self.program).with_name("keepalive-ctl")
        self.namespace.output([str(ctl), "announcer", "withdraw", "--state-directory", str(state_directory)])

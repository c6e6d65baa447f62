"""A host with a link, and programs on it whose output goes to files of one directory."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
from pathlib import Path
from typing import Any

from keepalive_py.lab.host import Host
from lab.box import OURS


class Workbench:
    """`interface` has 192.0.2.1/24, and far0 at its other end. Closing `stack` ends all programs."""

    def __init__(self, home: Path, stack: contextlib.ExitStack, interface: str, **environment: str) -> None:
        self.home, self.stack = home, stack
        self.host = stack.enter_context(contextlib.closing(Host(home.name)))
        self.host.connect(interface, self.host, "far0")
        self.host.add_addresses(interface, "192.0.2.1/24")
        self.environment = os.environ | {"TMPDIR": str(home)} | environment
        self.files = ("-f", f"{home}/k.conf", "-p", f"{home}/main.pid", "-r", f"{home}/vrrp.pid")

    def write(self, config: str) -> None:
        """Write the configuration, in which `;` ends a line and HOME is the directory."""
        (self.home / "k.conf").write_text(config.replace(";", "\n").replace("HOME", str(self.home)))

    def spawn(self, name: str, *words: str | Path) -> subprocess.Popen[bytes]:
        with (self.home / name).open("w") as log:
            child = self.host.call(subprocess.Popen, words, stdout=log, stderr=log, env=self.environment)
        self.stack.callback(child.wait, 60)
        self.stack.callback(child.terminate)
        return child

    def log(self, name: str = "log") -> str:
        return (self.home / name).read_text()

    def control(self, *words: str) -> Any:
        """Ask a daemon that has `--control HOME/ctl`."""
        command = [str(OURS.with_name("keepalive-ctl")), "--control", f"{self.home}/ctl", *words, "--json"]
        return json.loads(subprocess.run(command, capture_output=True, timeout=60, check=False).stdout)

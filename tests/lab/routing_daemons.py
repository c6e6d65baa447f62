"""All routing daemons that a node can have, in a namespace."""

from __future__ import annotations

import functools
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from keepalive_py.lab.namespace import Namespace
from keepalive_py.lab.routing import PROCESSES as LAB_PROCESSES
from keepalive_py.lab.routing import kill_processes, spawn

CTL = Path(sys.executable).parent / "keepalive-ctl"


@functools.cache
def has_exabgp_4() -> bool:
    """ExaBGP 5 has subcommands in place of options."""
    return (
        "--test" in subprocess.run(["exabgp", "--help"], capture_output=True, text=True, check=False).stdout
    )


class GobgpProcess:
    """gobgpd, and the feed beside it."""

    def __init__(self, home: Namespace, directory: Path, text: str) -> None:
        self.home = home
        self.config = directory / "gobgp.conf"
        self.config.write_text(text)
        self.children: list[Any] = []

    @staticmethod
    def location(directory: Path) -> str:
        return "127.0.0.1:50051"

    def start(self) -> None:
        api = self.location(self.config.parent)
        gobgpd = ["gobgpd", "-f", str(self.config), "--api-hosts", api, "--pprof-disable"]
        comment = next(line for line in self.config.read_text().splitlines() if "feed gobgp" in line)
        options = comment.partition("feed gobgp")[2].split()
        feed = [str(CTL), "announcer", "feed", "gobgp", "--api", api, *options]
        self.children = [spawn(self.home, argv) for argv in (gobgpd, feed)]

    def kill(self) -> None:
        kill_processes(self.children)


class ExabgpProcess:
    """ExaBGP, which starts the feed itself."""

    def __init__(self, home: Namespace, directory: Path, text: str) -> None:
        self.home, self.directory = home, directory
        (directory / "exabgp.conf").write_text(text)
        self.children: list[Any] = []

    @staticmethod
    def location(directory: Path) -> str:
        return f"{directory}/pipe"

    def start(self) -> None:
        for name in ("pipe.in", "pipe.out"):
            os.mkfifo(self.directory / name, 0o600)
        (self.directory / "run").symlink_to(self.directory)  # ExaBGP looks for its pipes in ROOT/run
        options = {"daemon.user": "root", "api.pipename": "pipe", "daemon.daemonize": "false"}
        variables = [f"exabgp.{name}={value}" for name, value in options.items()]
        root = ["--root", str(self.directory)] if has_exabgp_4() else ["server"]
        variables += [] if has_exabgp_4() else [f"EXABGP_ROOT={self.directory}"]
        exabgp = ["exabgp", *root, str(self.directory / "exabgp.conf")]
        self.children = [spawn(self.home, ["env", *variables, *exabgp])]

    def kill(self) -> None:
        kill_processes(self.children)


# How to start each routing daemon of the node. The test runs for all that the configuration knows.
PROCESSES: dict[str, Any] = {**LAB_PROCESSES, "gobgp": GobgpProcess, "exabgp": ExabgpProcess}

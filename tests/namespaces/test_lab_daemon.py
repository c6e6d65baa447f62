"""A daemon of the lab cannot kill the program that started it."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from keepalive_py.lab.namespace import LIMIT

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="lacking: root")

PARENT = """
from pathlib import Path

from keepalive_py.lab.daemons import Daemon
from keepalive_py.lab.namespace import Namespace

daemon = Daemon(Namespace("node"), Path.cwd())
daemon.command = lambda: ["sh", "-c", "kill -KILL 0"]
daemon.start()
print(daemon.wait())
"""


def test_daemon_that_kills_its_process_group_ends_alone(tmp_path: Path) -> None:
    command = [sys.executable, "-c", PARENT]
    output = subprocess.check_output(command, cwd=tmp_path, timeout=LIMIT, start_new_session=True)
    assert int(output) == -signal.SIGKILL

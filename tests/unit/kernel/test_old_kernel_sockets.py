"""Socket options and files that older kernels lack are not required."""

from __future__ import annotations

import os
import platform
import re
import subprocess
import sys
from pathlib import Path

import pytest

import keepalive_py
from keepalive_py.kernel import namespaces

TESTS = Path(__file__).parents[2]
PROGRAM = """
import socket
from keepalive_py.checkers.operations import Source
from keepalive_py.kernel.codecs import netlink
from keepalive_py.kernel.netlink import NETLINK_ROUTE, NetlinkSocket
from keepalive_py.net import parse_address
from keepalive_py.probing import child_end, sockets

with NetlinkSocket(NETLINK_ROUTE) as channel:
    sequence = channel.reserve(1)
    body = bytes(16) + netlink.attribute(3, b"x" * 60_000)
    header = netlink.HEADER.pack(16 + len(body), 18, netlink.NLM_F_REQUEST | netlink.NLM_F_ACK, sequence, 0)
    channel.send(header + body)
    answer = next(channel.answers(sequence, sequence))
    print(netlink.outcome(answer).errno != 0, len(answer.payload) > 60_000)
source = Source(address=parse_address("127.0.0.1"))
sock = sockets.open_socket(socket.AF_INET, socket.SOCK_STREAM, source)
print(sockets.has_late_port(), sock.getsockname()[1] != 0, child_end.has_pidfd())
"""


@pytest.mark.slow
@pytest.mark.skipif(platform.machine() != "x86_64", reason="the filter has the numbers of x86_64")
@pytest.mark.parametrize(
    ("kernel", "expected"),
    [("3.10", "True True False True False"), ("4.18", "True False True False False")],
)
def test_an_old_kernel(kernel: str, expected: str) -> None:
    """A refused request is echoed completely before 4.3, and bind(2) chooses the port before 4.2."""
    command = [sys.executable, "-m", "lab.old_kernel", kernel, sys.executable, "-c", PROGRAM]
    environment = {**os.environ, "PYTHONPATH": str(TESTS)}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)
    assert result.stdout.split() == expected.split(), result.stderr


def test_the_tables_are_those_of_the_thread() -> None:
    assert os.path.samefile(namespaces.thread_net(), "/proc/thread-self/net")


@pytest.mark.slow
def test_no_module_needs_a_file_that_came_with_linux_3_17() -> None:
    """A filter of system calls cannot hide a file of /proc from the tests with old kernels."""
    package = Path(keepalive_py.__file__).parent
    newer = re.compile(r'"/proc/(thread-self|[^/]+/task/[^/]+/net)')
    users = [path for path in package.rglob("*.py") if newer.search(path.read_text(encoding="utf-8"))]
    assert users == [package / "kernel/namespaces.py"]  # which has another way, see test_old_kernels.py

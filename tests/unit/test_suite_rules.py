"""The rules of tests/conftest.py, tried on small suites."""

import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from isolation import guard

TESTS = Path(__file__).parents[1]
SKIP = "import pytest\ndef test_it(): pytest.skip('lacking: root')"


def run(tmp_path, suite, text, **environment):
    for name in ("conftest.py", "tiers.py"):  # the suites are the directories beside tiers.py
        shutil.copy(TESTS / name, tmp_path)
    (tmp_path / suite).mkdir()
    (tmp_path / suite / "test_it.py").write_text(text)
    defaults = {"CI": "", "KEEPALIVE_LEAVE_OUT": "", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    environment = os.environ | defaults | {"PYTHONPATH": str(TESTS)} | environment
    command = [sys.executable, "-m", "pytest", suite]
    return subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=120)


def test_this_process_has_no_way_out():
    """To connect a socket of UDP looks up the route, and sends nothing."""
    if guard.RECORD in os.environ:
        with pytest.raises(socket.gaierror, match="tests have no name server"):
            sys.audit("socket.gethostbyname", "example.invalid")
        return
    with socket.socket(type=socket.SOCK_DGRAM) as sock, pytest.raises(OSError, match="unreachable"):
        sock.connect(("192.0.2.1", 9))


@pytest.mark.slow
def test_the_guard_fails_a_run_even_if_the_error_is_caught(tmp_path):
    text = """
import socket, pytest
def test_it():
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.connect(("127.0.0.9", 9))
        with pytest.raises(OSError, match="tests may not send"):
            sock.connect(("192.0.2.1", 9))
"""
    done = run(tmp_path, "unit", text, KEEPALIVE_ISOLATED="", KEEPALIVE_GUARD=str(tmp_path / "record"))
    assert done.returncode == 1
    assert "1 passed" in done.stdout
    assert "a send to 192.0.2.1 by unit/test_it.py" in done.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("suite", "environment", "status", "words"),
    [
        ("vrrp", {}, 1, "lacking: root. KEEPALIVE_LEAVE_OUT=vrrp"),
        ("vrrp", {"KEEPALIVE_LEAVE_OUT": "vm,vrrp"}, 0, "LEFT OUT on request: 1"),
        ("unit", {}, 0, "1 skipped"),
        ("traffic", {}, 0, "SKIPPED on this host: 1 of tests/traffic: lacking: root"),
        ("unit", {"CI": "true"}, 1, "1 failed"),
    ],
)
def test_what_cannot_run_fails_unless_it_is_left_out(tmp_path, suite, environment, status, words):
    done = run(tmp_path, suite, SKIP, **environment)
    assert done.returncode == status
    assert words in done.stdout


@pytest.mark.slow
def test_a_stall_is_recorded_for_the_test_that_it_hit(tmp_path):
    text = """
import os, time
def test_stopped():
    os.system(f"kill -STOP {os.getpid()}; sleep 1; kill -CONT {os.getpid()}")
    time.sleep(0.2)
    assert False
def test_wrong():
    assert False
"""
    run(tmp_path, "vrrp", text, KEEPALIVE_STALLS=str(tmp_path / "record"))
    stopped, wrong = (int(line.split()[0]) for line in (tmp_path / "record").read_text().splitlines())
    assert wrong < 900 < stopped

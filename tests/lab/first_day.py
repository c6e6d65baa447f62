"""A user's directory with `keepalive-py --checks-only`, and the examples of docs/library.md in it."""

import contextlib
import os
import re
import socket
import subprocess
import sys
import time
from pathlib import Path

EXAMPLES = re.findall(
    r"(?ms)^```python\n(.*?)^```", (Path(__file__).parents[2] / "docs/library.md").read_text()
)


def service(*servers, more=""):
    """Each server is its address and port, and its lines."""
    blocks = "".join(f"real_server {name} {{\n{lines}\n}}\n" for name, lines in servers)
    return (
        f"virtual_server 192.0.2.10 80 {{\nprotocol TCP\nlvs_sched wrr\nlvs_method NAT\n{more}\n{blocks}}}\n"
    )


def wait_for_line(directory, text):
    deadline = time.monotonic() + 60
    while text not in (log := (directory / "log").read_text()):
        assert time.monotonic() < deadline, log
        time.sleep(0.05)


@contextlib.contextmanager
def checks_only(directory, *words, python=sys.executable, **variables):
    """Run the keepalived.conf of a directory, and yield the process."""
    command = [python, "-m", "keepalive_py", "--checks-only", "-f", "keepalived.conf", *words]
    environment = os.environ | {"TMPDIR": str(directory)} | variables
    with (directory / "log").open("w") as log:
        process = subprocess.Popen(command, cwd=directory, env=environment, stderr=log)
    try:
        wait_for_line(directory, "Startup complete")
        yield process
    finally:
        process.terminate()
        status = process.wait(60)
    assert status == 0
    assert "Traceback" not in (directory / "log").read_text()


def assert_examples_work(python, directory):
    def output_of(example):
        environment = os.environ | {"KEEPALIVE_CONTROL": "control"}
        return subprocess.check_output(
            [python, "-c", example], cwd=directory, env=environment, text=True, timeout=60
        )

    loading, rules, editing, checking, watching, steering = EXAMPLES
    with socket.create_server(("127.0.0.1", 0)) as server:
        check = f"TCP_CHECK {{\nconnect_ip 127.0.0.1\nconnect_port {server.getsockname()[1]}\nwarmup 0\n}}"
        file = directory / "keepalived.conf"
        file.write_text(service(("10.0.0.11 80", check), ("10.0.0.12 80", "")))
        assert output_of(loading) == "[192.0.2.10]:tcp:80 2\n"
        assert output_of(checking) == "[10.0.0.11]:tcp:80 TCP_CHECK passed None\n"
        assert output_of(watching) == "check_passed [192.0.2.10]:tcp:80\n"
        with checks_only(directory, "--control=control", python=python):
            assert output_of(steering) == "10.0.0.11 0\n10.0.0.12 1\n"
        file.write_text(service(("10.0.0.11 80", check)))
        assert output_of(editing).count("virtual_server 192.0.2.10 80 TCP") == 2
        output_of(f"{rules}\ntest_each_service_has_two_servers_with_a_check()\ntest_lint_finds_nothing()")

"""Commands without a reason work as in HAProxy."""

import contextlib
import csv
import itertools
import socket
import subprocess

import pytest
from lab.cluster_nodes import SERVERS, SERVICE

from keepalive_py.lab.waiting import eventually
from keepalive_py.testing import run_daemon

A = "10.0.0.1"
HAPROXY = {
    "drain": "set server b/s state drain",
    "undrain": "set server b/s state ready",
    "disable": "disable server b/s",
    "enable": "enable server b/s",
    "weight 0": "set weight b/s 0",
    "weight 5": "set weight b/s 5",
}


@pytest.fixture
def haproxy(tmp_path):
    """Send a line to the admin socket of an HAProxy that has one server, and neither checks nor clients."""
    path = tmp_path / "haproxy.sock"
    file = tmp_path / "haproxy.cfg"
    file.write_text(f"global\n stats socket {path} level admin\nbackend b\n server s 127.0.0.1:9\n")

    def ask(line):
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(path))
            connection.sendall(f"{line}\n".encode())
            with connection.makefile() as reply:
                return reply.read()

    def answers():
        with contextlib.suppress(OSError):
            return ask("show stat")

    with subprocess.Popen(["haproxy", "-db", "-q", "-f", file]) as process:
        try:
            eventually(answers, within=30, what="HAProxy")
            yield ask
        finally:
            process.terminate()


@pytest.mark.release  # too long for CI
async def test_no_plain_commands_serve_a_server_that_haproxy_keeps_out(haproxy, tmp_path):
    def state():
        row = next(csv.DictReader(haproxy("show stat").splitlines()))
        return row["status"] not in ("MAINT", "DRAIN") and row["weight"] != "0"

    async with run_daemon(SERVERS, directory=tmp_path) as node:
        store = node.balancer.overrides
        for commands in (each for count in (1, 2, 3) for each in itertools.product(HAPROXY, repeat=count)):
            store.delete(list(store.overrides), "the test")
            haproxy("set server b/s state ready; set weight b/s 1")
            for command in commands:
                word, *weight = command.split()
                await node.ctl(word, A, *weight)
                if word == "enable" and haproxy("show servers state b").splitlines()[2].split()[6] == "0":
                    haproxy("set weight b/s 1")  # with nothing else to end, our `enable` ends the weight
                haproxy(HAPROXY[command])
            serves = bool((await node.table())[SERVICE].get(f"{A}:80"))
            # HAProxy's counterpart of `undrain` also ends a disable, and its drain replaces one.
            assert serves == state() or (not serves and "disable" in commands), commands

"""Servers of Debian on loopback, and the two ways to check them: `checks try`, and a daemon."""

from __future__ import annotations

import contextlib
import io
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

from keepalive_py.cli import ctl
from keepalive_py.cli.takeover.programs import children
from keepalive_py.lab.daemons import KeepalivePy
from keepalive_py.lab.waiting import eventually

CTL = str(Path(sys.executable).with_name("keepalive-ctl"))
PASSWORD, WRONG = "Xyzzy-é-right", "Xyzzy-wrong"  # no output may have their first word
SECURE = "global_defs {\nenable_script_security\n}\n"
LIMIT = 60  # seconds


def check(kind, *lines):
    return "\n".join((f"{kind} {{", *lines, "}"))


def service(number, servers, pace="delay_loop 0.2\nfall 1\nconnect_timeout 10"):
    """Return a virtual server. `servers` has the checks by `ADDRESS PORT`."""
    blocks = "".join(f"real_server {server} {{\n{checks}\n}}\n" for server, checks in servers.items())
    return (
        f"virtual_server 192.0.2.{number} 80 {{\nlb_algo wrr\nlb_kind NAT\nprotocol TCP\n{pace}\n{blocks}}}\n"
    )


def family(pid):
    return [pid, *(each for child in children(pid) for each in family(child))]


class Server:
    def __init__(self, command, port, log, user):
        with log.open("a") as output:
            self.process = subprocess.Popen(
                list(map(str, command)),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                user=user,
                cwd="/",
            )
        self.port, self.log = port, log

    def wait_listening(self):
        def listens():
            assert self.process.poll() is None, self.log.read_text()
            sockets = "".join(Path(f"/proc/net/{name}").read_text() for name in ("tcp", "tcp6"))
            return re.search(f":{self.port:04X} 0+:0000 0A", sockets)

        eventually(listens, within=LIMIT, what=self.log.read_text)

    def send(self, number):
        for pid in family(self.process.pid) if self.process.poll() is None else ():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    @contextlib.contextmanager
    def hung(self):
        self.send(signal.SIGSTOP)
        try:
            yield
        finally:
            self.send(signal.SIGCONT)

    def kill(self):
        def is_closed():
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", self.port)) != 0

        self.send(signal.SIGKILL)
        self.process.wait()
        eventually(is_closed, within=LIMIT, what="the end of the server")


class Node(KeepalivePy):
    """A daemon with its table in memory."""

    def _spawn(self, log):
        return subprocess.Popen(self.command(), stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def run(self, text):
        self.config.write_text(text)
        if self.child is None:
            self.start_and_wait()
        else:
            self.reload_and_wait()

    def ctl(self, *words):
        out = io.TextIOWrapper(io.BytesIO(), write_through=True)
        with contextlib.redirect_stdout(out), contextlib.redirect_stderr(out):
            ctl.status_of(["--control", str(self.control), *map(str, words)])
        return out.buffer.getvalue().decode()

    def get(self, resource):
        return json.loads(self._request("GET", resource))

    def checks(self):
        """Return the first check of each server by the server's address."""
        return {row["address"]: row["checks"][0] for row in self.get("/v1/servers")["servers"]}

    def wait_for(self, address, result, text="", within=LIMIT):
        def has_result():
            last = self.checks()[address]["last"] or {}
            return last.get("result") == result and text in last["detail"]

        eventually(has_result, within=within, what=lambda: f"{self.checks()[address]}\n{self.tail()}")

    def pools(self):
        """Return the ports of the servers in each pool, by the last number of the service's address."""
        pools = {}
        for row in self.get("/v1/servers")["servers"]:
            ports = pools.setdefault(int(row["service"].partition("]")[0].rpartition(".")[2]), set())
            ports.update([row["port"]] if row["effective_weight"] else [])
        return pools

    def wait_pools(self, expected):
        eventually(
            lambda: self.pools() == expected, within=LIMIT, what=lambda: f"{self.pools()}\n{self.tail()}"
        )

    def workers(self):
        return children(self.pid)

    def all_output(self):
        """Return what the daemon shows and stores, except its private copies of the configuration."""
        for number, name in ((signal.SIGUSR1, "keepalived_check.data"), (signal.SIGRTMIN + 2, "*.json")):
            self.send(number)
            eventually(lambda name=name: list(self.directory.glob(name)), within=LIMIT, what=name)
        resources = ("/v1/status", "/v1/servers", "/v1/checks", "/v1/snapshot", "/v1/config", "/metrics")
        texts = [self._request("GET", each) for each in resources]
        for words in (["show", "1"], ["explain", "192.0.2.1 80", self.config], ["export", self.config]):
            texts.append(self.ctl("config", *words))
            assert "********" in texts[-1], texts[-1]
        assert self.stop() == 0
        files = [*self.directory.iterdir(), *(self.directory / "state").iterdir()]
        return "".join(texts + [each.read_text() for each in files if each.is_file() and each != self.config])


class Site:
    """`tls` are the lines with which a check verifies `certificate`."""

    def __init__(self, directory):
        self.directory = directory
        self.ca, self.key, self.certificate = (
            directory / f"{name}.pem" for name in ("ca", "key", "certificate")
        )
        self.tls = f"tls_verify\ntls_ca {self.ca}\nsni_name server.test"
        self._servers = []

    def create_certificate(self):
        new = "req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        for command in (
            f"{new} -x509 -subj /CN=ca -keyout ca.key -out ca.pem",
            f"{new} -subj /CN=server -addext subjectAltName=DNS:server.test -keyout key.pem -out request",
            "x509 -req -in request -CA ca.pem -CAkey ca.key -copy_extensions copy -out certificate.pem",
        ):
            self.call("openssl", *command.split())
        self.key.chmod(0o644)

    def call(self, *command, user=None):
        done = subprocess.run(
            list(map(str, command)), cwd=self.directory, user=user, capture_output=True, text=True
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout.strip()

    def write(self, name, text, mode=0o644, user=None):
        path = self.directory / name
        path.write_text(text)
        path.chmod(mode)
        if user:
            shutil.chown(path, user)
        return path

    def create_directory(self, name, user=None):
        path = self.directory / name
        path.mkdir()
        path.chmod(0o755)
        if user:
            shutil.chown(path, user)
        return path

    def start(self, port, *command, user=None):
        server = Server(command, port, self.directory / f"{port}.log", user)
        self._servers.append(server)
        server.wait_listening()
        return server

    def create_node(self):
        home = Path(tempfile.mkdtemp(dir=self.directory))
        options = ("--dataplane", "memory", "--dump-dir", str(home), "--state-directory", str(home / "state"))
        return Node(None, home, options=options)

    def run_ctl(self, *words, **options):
        return subprocess.run(
            [CTL, *map(str, words)], capture_output=True, text=True, timeout=LIMIT, **options
        )

    def verdicts(self, port, *checks, timeout=15, top=SECURE):
        """Run checks once, and return for each `passed`, or `RESULT REASON: DETAIL`."""
        servers = {f"127.0.0.1 {port}": "\n".join(checks)}
        file = self.write("try.conf", top + service(1, servers, f"connect_timeout {timeout}"), 0o600)
        with (
            contextlib.redirect_stdout(out := io.StringIO()),
            contextlib.redirect_stderr(err := io.StringIO()),
        ):
            ctl.run(["checks", "try", "127.0.0.1", str(file), "--json"])
        assert "Xyzzy" not in out.getvalue() + err.getvalue()
        rows = json.loads(out.getvalue() or "[]")
        assert len(rows) == len(checks), err.getvalue()
        return [
            row["result"] + (f" {row['reason']}: {row['detail']}" if row["reason"] else "") for row in rows
        ]

    def expect(self, port, table, **options):
        """`table` has pairs of a check and the beginning of its verdict."""
        verdicts = self.verdicts(port, *(block for block, _ in table), **options)
        pairs = zip(table, verdicts, strict=True)
        wrong = [
            f"{block}\n{each}, not {start}" for (block, start), each in pairs if not each.startswith(start)
        ]
        assert not wrong, "\n".join(wrong)

    def expect_hung_then_dead(self, server, *checks):
        with server.hung():
            self.expect(server.port, [(each, "failed timeout") for each in checks], timeout=0.3)
        server.kill()
        self.expect(server.port, [(each, "failed refused") for each in checks])

    def close(self):
        for server in self._servers:
            server.send(signal.SIGKILL)
            server.process.wait()

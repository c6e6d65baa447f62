"""A real etcd of one or more members on loopback, which can be killed one by one."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
from pathlib import Path

from keepalive_py.lab.waiting import eventually

START_TIMEOUT = 120.0  # seconds
FAST_ELECTION = ("--heartbeat-interval", "10", "--election-timeout", "100")  # milliseconds; saves a second
# In a kernel in user mode an etcd with the defaults needs 12 s of CPU time to start, and a third of the
# processor afterwards. With these settings it needs 2 s and a tenth.
IS_SLOW = "KEEPALIVE_BOOTED" in os.environ
SETTINGS = {"GOMAXPROCS": "1", "GOGC": "off"} if IS_SLOW else {}
ELECTION = ("--heartbeat-interval", "500", "--election-timeout", "2500") if IS_SLOW else ()


class Etcd:
    """Members are numbered from 0. `urls` are those for clients. With a `certificate`, whose key is in
    *.key beside it, they use TLS, and clients need the same certificate."""

    def __init__(self, directory: Path, members: int = 1, certificate: Path | None = None) -> None:
        self.directory = directory
        self.certificate = certificate
        ports = free_ports(2 * members)
        scheme = "http" if certificate is None else "https"
        self.urls = [f"{scheme}://127.0.0.1:{port}" for port in ports[:members]]
        self._peer_urls = [f"http://127.0.0.1:{port}" for port in ports[members:]]
        self._processes: dict[int, subprocess.Popen[bytes]] = {}

    def start(self, *members: int) -> None:
        """Start these members, or all, with the data they had before."""
        for number in members or range(len(self.urls)):
            with open(self.directory / f"etcd{number}.log", "ab") as log:
                self._processes[number] = subprocess.Popen(
                    self._command(number), stdout=log, stderr=log, env=os.environ | SETTINGS
                )

    def wait_ready(self) -> None:
        """Wait until the members have a leader."""
        eventually(self._is_ready, within=START_TIMEOUT, what="etcd")

    def _is_ready(self) -> bool:
        for number, process in self._processes.items():
            assert process.poll() is None, (self.directory / f"etcd{number}.log").read_text()
        return self.control("endpoint", "health").returncode == 0

    def kill(self, number: int) -> None:
        process = self._processes.pop(number)
        process.kill()
        process.wait()

    def pid(self, number: int) -> int:
        return self._processes[number].pid

    def stop(self) -> None:
        for number in list(self._processes):
            self.kill(number)

    def close(self) -> None:
        """Also delete the data. Each member reserves 128 MB, and the test kernel has 1 GB for all files."""
        self.stop()
        for number in range(len(self.urls)):
            shutil.rmtree(self.data(number), ignore_errors=True)

    def control(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Run etcdctl."""
        access: list[str] = []
        if self.certificate is not None:
            file, key = str(self.certificate), str(self.certificate.with_suffix(".key"))
            access = ["--cacert", file, "--cert", file, "--key", key]
        return subprocess.run(
            ["etcdctl", "--endpoints", ",".join(self.urls), *access, *words],
            env={"ETCDCTL_API": "3", "PATH": "/usr/bin:/bin", **SETTINGS},
            capture_output=True,
            text=True,
            timeout=START_TIMEOUT,
            check=False,
        )

    def data(self, number: int) -> Path:
        return self.directory / f"data{number}"

    def restore(self, backup: Path) -> None:
        """Replace the data of a single member by a snapshot. It must not run."""
        self.data(0).rename(self.directory / f"before-{backup.name}")
        peer = self._peer_urls[0]
        self.control(
            "snapshot", "restore", str(backup), "--data-dir", str(self.data(0)), "--name", "m0",
            "--initial-cluster", f"m0={peer}", "--initial-advertise-peer-urls", peer,
        ).check_returncode()  # fmt: skip

    def _command(self, number: int) -> list[str]:
        cluster = ",".join(f"m{index}={url}" for index, url in enumerate(self._peer_urls))
        access: list[str] = []
        if self.certificate is not None:
            file, key = str(self.certificate), str(self.certificate.with_suffix(".key"))
            access = ["--cert-file", file, "--key-file", key, "--trusted-ca-file", file, "--client-cert-auth"]
        client, peer = self.urls[number], self._peer_urls[number]
        return [
            "etcd", "--name", f"m{number}", "--data-dir", str(self.data(number)), "--unsafe-no-fsync",
            "--listen-client-urls", client, "--advertise-client-urls", client,
            "--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer, "--initial-cluster", cluster,
            *access, *(FAST_ELECTION if len(self.urls) == 1 else ELECTION),
        ]  # fmt: skip


def free_ports(count: int) -> list[int]:
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [each.getsockname()[1] for each in sockets]
    for each in sockets:
        each.close()
    return ports

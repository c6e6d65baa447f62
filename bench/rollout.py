"""Measures the rollout of a large configuration to three daemons, with one etcd.

    bench/rollout.py [--servers 100000]

The daemons have their tables in memory, and the servers have no checks. It needs `etcd` and `etcdctl`.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from isolated import isolate

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))
from lab.etcd import Etcd  # noqa: E402

from keepalive_py.client.blocking import Client  # noqa: E402
from keepalive_py.lab.waiting import eventually  # noqa: E402

PROGRAMS = Path(sys.executable).parent
DAEMON = "-nlG -f shared.conf -p p -c c --dataplane memory --control control --state-directory state"
POOL_SIZE = 100


def configuration(servers: int, weight: int) -> str:
    lines = []
    for pool in range(max(servers // POOL_SIZE, 1)):
        lines.append(
            f"virtual_server 198.18.{pool >> 8}.{pool & 255} 80 {{\nlb_algo wrr\nlb_kind DR\nprotocol TCP"
        )
        for host in range(1, POOL_SIZE + 1):
            lines.append(f"real_server 10.{pool >> 8}.{pool & 255}.{host} 80 {{\nweight {weight}\n}}")
        lines.append("}")
    return "\n".join(lines) + "\n"


def start(home: Path, etcd: Etcd) -> subprocess.Popen[bytes]:
    home.mkdir()
    (home / "shared.conf").write_text(configuration(0, 1))
    (home / "keepalive_py.conf").write_text(
        f"cluster {{\nnode {home.name}\nendpoint {etcd.urls[0]}\n"
        f"config_file {home}/shared.conf\nsettle_time 0\n}}\n"
    )
    return subprocess.Popen([PROGRAMS / "keepalive-py", *DAEMON.split()], cwd=home, stderr=subprocess.DEVNULL)


def measure(homes: list[Path], servers: int) -> None:
    clients = [Client(str(home / "control")) for home in homes]
    eventually((homes[0] / "control").exists, within=60, what="the daemon")
    eventually(lambda: len(clients[0].get("/v1/cluster")["nodes"]) == len(homes), within=60, what="the nodes")
    for title, weight in (("new servers", 1), ("a new weight for each", 2)):
        (homes[0] / "shared.conf").write_text(configuration(servers, weight))
        started = time.monotonic()
        words = ["cluster", "config", "put", "--control", str(homes[0] / "control")]
        subprocess.run([PROGRAMS / "keepalive-ctl", *words], check=True)
        seconds = time.monotonic() - started
        counts = [client.get("/v1/status")["servers"]["total"] for client in clients]
        print(f"{title}: {seconds:.1f} s; the nodes have {counts} real servers", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--servers", type=int, default=100000)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        etcd, homes, daemons = Etcd(Path(name)), [Path(name, f"lvs{number}") for number in (1, 2, 3)], []
        etcd.start()
        try:
            etcd.wait_ready()
            for home in homes:
                daemons.append(start(home, etcd))
            measure(homes, args.servers)
        finally:
            for daemon in daemons:
                daemon.kill()
                daemon.wait()
            etcd.stop()


if __name__ == "__main__":
    isolate()
    main()

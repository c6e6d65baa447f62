"""A rollout of 2,000 files takes at most twice as long as that of one file with the same text."""

import contextlib
import subprocess
import sys
import time
from pathlib import Path

import pytest
from lab.cluster_nodes import SERVERS, cluster_block

from keepalive_py.client.api import NotAnswered
from keepalive_py.client.blocking import Client
from keepalive_py.lab.waiting import eventually

pytestmark = pytest.mark.release  # it measures real time

FILES = 2000
PROGRAMS = Path(sys.executable).parent
DAEMON = "-nlG -f main.conf -p p -c c --dataplane memory --control control --state-directory state"


def write(home, weights, *, is_split):
    texts = {
        f"{number:04}.conf": SERVERS.replace("2.10 80", f"2.10 {1000 + number}").replace(
            "weight 1", f"weight {weight}"
        )
        for number, weight in enumerate(weights)
    }
    for name, text in (texts if is_split else {"all.conf": "".join(texts.values())}).items():
        (home / "teams" / name).write_text(text)


def count_nodes(home):
    with contextlib.suppress(NotAnswered):
        return len(Client(str(home / "control")).get("/v1/cluster").get("nodes", ()))


def measure(etcd, directory, *, is_split):
    """Return the seconds of `put` on three nodes after an edit of one service, and after one of all."""
    homes = [directory / name for name in ("lvs1", "lvs2", "lvs3")]
    with contextlib.ExitStack() as stack:
        for home in homes:
            (home / "teams").mkdir(parents=True)
            write(home, [1] * FILES, is_split=is_split)
            shared = f"config_file {home}/teams/{'*' if is_split else 'all'}.conf\n"
            block = cluster_block(etcd, home.name, shared).replace("name web", f"name {directory.name}")
            (home / "main.conf").write_text(f"include teams/*.conf\n{block}")
            command = [PROGRAMS / "keepalive-py", *DAEMON.split()]
            log = stack.enter_context((home / "log").open("w"))
            stack.callback(
                stack.enter_context(subprocess.Popen(command, cwd=home, stdout=log, stderr=log)).kill
            )
        eventually(lambda: count_nodes(homes[0]) == 3, within=120, every=0.5, what="the cluster")

        def put(weights, *options):
            write(homes[0], weights, is_split=is_split)
            command = [
                PROGRAMS / "keepalive-ctl",
                "cluster",
                "config",
                "put",
                "--control",
                "./control",
                *options,
            ]
            began = time.monotonic()
            done = subprocess.run(
                command, cwd=homes[0], capture_output=True, text=True, timeout=600, check=False
            )
            assert done.returncode == 0, done.stderr
            return time.monotonic() - began

        put([1] * FILES, "--at-once")
        seconds = put([2] + [1] * (FILES - 1)), put([3] * FILES)
        assert all("weight 3" in path.read_text() for path in (homes[2] / "teams").iterdir())
        return seconds


def test_the_time_of_a_rollout(etcd, tmp_path):
    one = measure(etcd, tmp_path / "one", is_split=False)
    many = measure(etcd, tmp_path / "many", is_split=True)
    print(f"one file: {one[0]:.1f} s and {one[1]:.1f} s; {FILES} files: {many[0]:.1f} s and {many[1]:.1f} s")
    assert many[0] <= 2 * one[0]
    assert many[1] <= 2 * one[1]

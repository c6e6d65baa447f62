"""Maintenance jobs that are cancelled and repeated, performed inside the image.

    guest_jobs.py equal|changing|absent DIRECTORY

DIRECTORY has the packages in `present`. Both nodes run the package's unit, lb2 a copy with its own paths.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

import pair
from guest import HERE, UNIT, measure, report, wait_until
from pair import shell

SECOND_UNIT: Final = f"{UNIT}-lb2"
SECOND_CONTROL: Final = "/run/lb2.sock"
SECOND_SETTINGS: Final = f"""[Service]
NetworkNamespacePath=/run/netns/lb2
StateDirectory=
StateDirectory=lb2
Environment=KEEPALIVE_PY_STATE_DIRECTORY=/var/lib/lb2
ExecStart=
ExecStart=/usr/bin/keepalive-py --dont-fork $DAEMON_ARGS {pair.SECOND_OPTIONS} --control={SECOND_CONTROL}
"""
OUTPUT: Final = Path("/run/job.log")
REASONS: Final = {"equal": "patching, job 1", "changing": "patching, job {number}", "absent": ""}


def start(directory: str) -> None:
    pair.prepare()
    shell(f"apt-get install -y {directory}/present/{UNIT}_*.deb")
    shell(f"cp /usr/lib/systemd/system/{UNIT}.service /etc/systemd/system/{SECOND_UNIT}.service")
    pair.write(f"/etc/systemd/system/{SECOND_UNIT}.service.d/lb2.conf", SECOND_SETTINGS)
    shell(f"systemctl daemon-reload; systemctl start {UNIT}; systemctl start {SECOND_UNIT}")
    pair.wait_settled()


class Jobs:
    """A series of jobs with one kind of reason."""

    def __init__(self, kind: str) -> None:
        self.kind = kind
        self.number = 0

    def run(self, name: str, hangs_on: str = "") -> None:
        """Run a job until it ends or hangs. Then wait until a master serves."""
        self.number += 1
        began = time.monotonic()
        with OUTPUT.open("w") as log:
            job = subprocess.Popen(
                [HERE / "maintenance-job", REASONS[self.kind].format(number=self.number)],
                env=os.environ | {"HANGS_ON": hangs_on},
                stdout=log, stderr=log, process_group=0,
            )  # fmt: skip
        wait_until(
            lambda: job.poll() is not None or f"working on {hangs_on}\n" in OUTPUT.read_text(),
            f"the end of the job `{name}`",
        )
        if job.poll() is None:
            os.killpg(job.pid, signal.SIGKILL)
        status, ended = job.wait(), time.monotonic()
        wait_until(lambda: pair.serves_since(ended), f"a master after `{name}`:\n{OUTPUT.read_text()}")
        report(
            name,
            status=status,
            output=OUTPUT.read_text(),
            seconds=round(ended - began, 1),
            served_after=round(time.monotonic() - ended, 1),
            tables=[
                shell(f"{enter} cat /proc/net/ip_vs").count(" Route ") for enter in ("", "ip netns exec lb2")
            ],
            **measure(began),
        )

    def run_all(self) -> None:
        self.run("cancelled on lb1", hangs_on="lb1")
        self.run("repeated after lb1")
        for command in re.findall(r"(?m)^ +(keepalive-ctl .*undrain.*)$", OUTPUT.read_text()):
            shell(command)  # the operator follows the advice of a job that has failed
        self.run("cancelled on lb2", hangs_on="lb2")
        reason = REASONS[self.kind].format(number=self.number)
        wait_until(lambda: pair.masters() == ["lb1"], "lb1 is master")
        self.run("repeated after lb2")
        shell(f"keepalive-ctl undrain --node --reason '{reason}' --control {SECOND_CONTROL}")
        self.run("undisturbed")


if __name__ == "__main__":
    start(sys.argv[2])
    Jobs(sys.argv[1]).run_all()

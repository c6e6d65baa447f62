"""A host of its own for a daemon with default options and paths: network, mount and pid namespaces."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from keepalive_py.cli.takeover.programs import children
from keepalive_py.lab.waiting import LabError, eventually

__all__ = ["OURS", "ROOT", "THEIRS", "UNPACKED", "Box"]

ROOT = Path(__file__).resolve().parents[2]
UNPACKED = ROOT / "build/programs"  # see tests/unpack-debian-packages
OURS = Path(sys.executable).with_name("keepalive-py")
THEIRS = Path(os.environ.get("KEEPALIVED") or shutil.which("keepalived") or "/usr/sbin/keepalived")
LIMIT = 120  # s
SETUP = """
mount -t tmpfs -o mode=755 none /run
mount -t tmpfs -o mode=755 none /var/lib
mount -t tmpfs -o mode=755 none /etc/keepalived
mount --bind "$1" /usr/sbin/keepalived
shift
mkdir /run/tmp
mount --rbind /tmp /run/tmp
mount -t tmpfs none /tmp
for needed; do mkdir -p "$needed"; mount --rbind "/run$needed" "$needed"; done
ip -batch - <<END
link add eth0 address 02:00:00:00:00:01 type veth peer name far0
address add 192.0.2.1/24 dev eth0
link set lo up
link set eth0 up
link set far0 up
END
echo ready
while sleep 1000; do :; done
"""


class Box:
    """`program` is its /usr/sbin/keepalived. It has 192.0.2.1/24 on eth0, and an empty /run, /tmp, /var/lib
    and /etc/keepalived. `close` ends all its processes."""

    def __init__(self, program: Path, *shared: Path) -> None:
        needed = [path for path in (ROOT, Path(sys.prefix), *shared) if path.is_relative_to("/tmp")]
        self._outer = subprocess.Popen(
            ["unshare", "-nmpf", "--mount-proc", "--kill-child", "bash", "-ec", SETUP, "-", program, *needed],
            stdout=subprocess.PIPE, cwd="/",
        )  # fmt: skip
        assert self._outer.stdout is not None
        with self._outer.stdout as output:
            if not output.readline():
                raise LabError(f"cannot make the namespaces: status {self._outer.wait()}")
        (self._first,) = children(self._outer.pid)

    def call(self, script: str, stdin: str = "") -> tuple[int, str]:
        """Run shell commands up to the first that fails. Return the status and all output."""
        done = subprocess.run(
            ["nsenter", f"-t{self._first}", "-n", "-m", "-p", "bash", "-ec", script],
            env={"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}, input=stdin, stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT, text=True, timeout=LIMIT, check=False,
        )  # fmt: skip
        return done.returncode, done.stdout

    def run(self, script: str, stdin: str = "") -> str:
        """Like `call`, but raise LabError for a failure."""
        status, output = self.call(script, stdin)
        if status:
            raise LabError(f"{script}\nstatus {status}: {output[-4000:]}")
        return output

    def write(self, path: str, text: str) -> None:
        self.run(f"cat >{shlex.quote(path)}", text)

    def wait(self, script: str) -> None:
        """Wait until the commands succeed."""
        eventually(
            lambda: self.call(script)[0] == 0,
            within=LIMIT,
            every=0.2,
            what=lambda: str((script, self.call(script))),
        )

    def close(self) -> None:
        self._outer.kill()
        self._outer.wait()

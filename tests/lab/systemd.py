"""systemd as the first process of a PID namespace, so that units run with all their restrictions."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path

from keepalive_py.lab.namespace import LIMIT, Namespace
from keepalive_py.lab.waiting import eventually

PROGRAM = Path("/usr/lib/systemd/systemd")
UNITS = "/run/units"
# Targets that units refer to. Debian's own would start the services of this machine.
TARGETS = ("basic", "multi-user", "network-online", "shutdown", "sysinit")

# The checkout and the interpreter's environment, which may be in /tmp or on another file system.
PROGRAM_FILES = (str(Path(__file__).resolve().parents[2]), sys.prefix)

# This machine's files, or those of tests/image/build-root, with a layer in memory above them: nothing that
# happens inside changes the machine.
BOOT = f"""
set -e
mkdir -p $HERE/layer && mount -t tmpfs layer $HERE/layer && cd $HERE/layer && mkdir upper work root
mount -t overlay -o lowerdir=${{KEEPALIVE_ROOT:-/}},upperdir=$PWD/upper,workdir=$PWD/work overlay root
rm -rf root/var/lib/keepalive_py  # of a daemon on this machine
mount -t proc proc root/proc
mount -t sysfs sys root/sys
mount -t cgroup2 cgroup root/sys/fs/cgroup
mount --rbind /dev root/dev
mount -t tmpfs -o mode=755 run root/run
mount -t tmpfs tmp root/tmp
for each in {shlex.join(PROGRAM_FILES)}; do
    mkdir -p "root$each" && mount --bind -o ro "$each" "root$each"
done
mkdir root{UNITS}
for target in {" ".join(TARGETS)}; do
    printf '[Unit]\\nDefaultDependencies=no\\n' >root{UNITS}/$target.target
done
for each in $LOCAL_UNITS; do
    mkdir -p "root$each" && mount -t tmpfs -o mode=755 units "root$each" && first="$first$each:"
done
exec chroot root /usr/bin/env -i container=lab SYSTEMD_UNIT_PATH=$first{UNITS} \\
    SYSTEMD_GENERATOR_PATH=/none SYSTEMD_ENVIRONMENT_GENERATOR_PATH=/none \\
    {PROGRAM} --system --unit=basic.target --log-target=console --log-level=info --show-status=no
"""
OWN_CGROUP = 'echo $$ >"$0/cgroup.procs" && exec unshare --cgroup --uts "$@"'


class Systemd:
    """Runs in the network of `namespace` until `close`. Paths are those inside.

    Several at a time each need a `cgroup`, the directory of a control group that becomes their root.
    """

    LOCAL_UNITS: tuple[str, ...] = ()  # directories that systemd searches first; they begin empty

    def __init__(self, namespace: Namespace, directory: Path, cgroup: Path | None = None) -> None:
        self.namespace = namespace
        self.log = directory / "systemd.log"
        if cgroup:
            cgroup.mkdir(parents=True, exist_ok=True)
        apart = ["sh", "-c", OWN_CGROUP, str(cgroup)] if cgroup else []
        with self.log.open("w") as log:
            self.child = namespace.call(
                subprocess.Popen,
                [*apart, "unshare", "--mount", "--pid", "--fork", "--kill-child", "sh", "-c", BOOT],
                env={**os.environ, "HERE": str(directory), "LOCAL_UNITS": " ".join(self.LOCAL_UNITS)},
                stdin=subprocess.DEVNULL, stdout=log, stderr=log,
            )  # fmt: skip
        self.pid = int(eventually(self._first_process, within=LIMIT, what="the first process"))
        eventually(self.path("/run/systemd/private").exists, within=LIMIT, what=self.log.read_text)

    def _first_process(self) -> str:
        command = ["pgrep", "--parent", str(self.child.pid)]
        return subprocess.run(command, capture_output=True, text=True, timeout=LIMIT).stdout

    def path(self, path: str) -> Path:
        """Return where a file of the inside is seen from outside."""
        return Path(f"/proc/{self.pid}/root{path}")

    def write(self, path: str, text: str, mode: int = 0o644) -> None:
        file = self.path(path)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(mode)

    def run(self, *command: str) -> str:
        """Run a command inside and return its output. AssertionError with what is known if it fails."""
        spaces = ("--mount", "--pid", "--net", "--uts")
        inside = ["nsenter", f"--target={self.pid}", *spaces, "--root", "--wd", *command]
        done = subprocess.run(inside, capture_output=True, text=True, timeout=LIMIT * 4)
        if done.returncode:
            raise AssertionError(f"{command}: {done.stderr or done.stdout}\n{self.log.read_text()[-3000:]}")
        return done.stdout

    def main_process(self, unit: str) -> dict[str, str]:
        """Return /proc/PID/status of the unit's main process."""
        pid = self.run("systemctl", "show", "--property=MainPID", "--value", unit).strip()
        text = self.path(f"/proc/{pid}/status").read_text()
        return dict(line.split(":\t", 1) for line in text.splitlines() if ":\t" in line)

    def close(self) -> None:
        self.child.kill()
        self.child.wait(LIMIT)

"""A machine that runs the commands of a guide: Debian's files and systemd, with a memory of its own on top.

`apt-get install` is replaced: it gives the files and services of the packages, which tests/image really
installs.
"""

import contextlib
import os
import re
import shlex
import sys
from pathlib import Path

from keepalive_py.lab.namespace import Namespace
from keepalive_py.lab.waiting import eventually
from lab.systemd import PROGRAM_FILES, UNITS, Systemd

ROOT = Path(__file__).parents[2]
LONG = 60.0  # s
APT_GET = """#!/bin/sh -e
for package in "$@"; do
    case $package in
    install | -y | etcd-client | git) ;;
    nginx) systemctl start nginx ;;
    prometheus* | frr) ;;
    bird2) systemctl start bird ;;
    etcd-server) install -d -o etcd /var/lib/etcd /var/lib/etcd/default ;;
    ./keepalive-py_*.deb)
        cp -r {root}/packaging/files/etc /
        getent group keepalive-py || groupadd --system keepalive-py ;;
    *) exit 100 ;;
    esac
done
"""


def own_cgroup():
    """Return the directory of this process's control group, of version 2."""
    mounts = (line.split() for line in Path("/proc/self/mounts").read_text().splitlines())
    root = next(words[1] for words in mounts if words[2] == "cgroup2")
    return Path(root + re.search("(?m)^0::(.*)", Path("/proc/self/cgroup").read_text())[1])


class Machine(Systemd):
    def __init__(self, name, directory):
        (directory / name).mkdir()
        self.name, self._cgroup = name, own_cgroup() / f"machine-{os.getpid()}-{name}"
        super().__init__(Namespace(name), directory / name, self._cgroup)
        self.write("/usr/local/bin/apt-get", APT_GET.format(root=shlex.quote(str(ROOT))), 0o755)
        for program in () if "KEEPALIVE_ROOT" in os.environ else ("keepalive-py", "keepalive-ctl"):
            self.path(f"/usr/local/bin/{program}").unlink(missing_ok=True)
            self.path(f"/usr/local/bin/{program}").symlink_to(Path(sys.executable).with_name(program))
        for unit in ("bird.service", "frr.service", "nginx.service", "etcd.service"):
            self.write(f"{UNITS}/{unit}", Path("/lib/systemd/system", unit).read_text())
        for unit in (ROOT / "examples/systemd").iterdir():
            self.install_unit(unit.name, unit.read_text())
        self.shell(f"echo {name} >/proc/sys/kernel/hostname")

    def install_unit(self, name, text):
        """The programs may be in a home directory."""
        readable = f"[Service]\nBindReadOnlyPaths={' '.join(PROGRAM_FILES)}\n"
        text = text.replace("ProtectHome=yes", "ProtectHome=read-only").replace("[Service]\n", readable)
        self.write(f"{UNITS}/{name}", text)

    def shell(self, script):
        return self.run("env", "-i", "PATH=/usr/local/bin:/usr/sbin:/usr/bin", "bash", "-ec", script)

    def close(self):
        super().close()
        self.namespace.close()
        eventually(self._remove_cgroup, within=LONG, what=f"the end of the processes of {self.name}")

    def _remove_cgroup(self):
        for directory, _, _ in os.walk(self._cgroup, topdown=False):
            with contextlib.suppress(OSError):
                os.rmdir(directory)
        return not self._cgroup.exists()

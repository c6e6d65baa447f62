"""What real processes say of their garbage collector, and what they hold."""

import json
import os
import re
import shutil
import signal
from pathlib import Path

from releases import LAST_RELEASE
from releases.installation import Installation

from keepalive_py.lab.waiting import eventually

PATIENCE = 60  # s


class Watched(Installation):
    """An installation of a release, or else of this checkout, whose processes run `hook.py`."""

    def __init__(self, directory, release=None):
        super().__init__(directory, release or LAST_RELEASE)
        if release is None:
            self.upgrade()
        self.reports = directory / "vitals"
        self.reports.mkdir()
        self.reports.chmod(0o777)  # workers drop their rights
        shutil.copy(Path(__file__).with_name("hook.py"), self._packages / "vitals_hook.py")
        (self._packages / "vitals.pth").write_text("import vitals_hook")

    def vitals(self, pid):
        """A spawner runs without `site`, and so without the hook. It has only the figures of the kernel."""
        status = Path(f"/proc/{pid}/status").read_text()
        assert "zombie" not in status, f"a process has ended: {status.splitlines()[0]}"
        vitals = {
            "kilobytes": int(re.search(r"RssAnon:\s+(\d+)", status)[1]),
            "descriptors": len(os.listdir(f"/proc/{pid}/fd")),
            "threads": int(re.search(r"Threads:\s+(\d+)", status)[1]),
        }
        if int(re.search(r"SigCgt:\s+(\w+)", status)[1], 16) >> signal.SIGWINCH - 1 & 1:
            report = self.reports / str(pid)
            report.unlink(missing_ok=True)
            os.kill(pid, signal.SIGWINCH)
            eventually(report.exists, within=PATIENCE, every=0.01, what=f"the vitals of {name_of(pid)}")
            vitals |= json.loads(report.read_text())
        return vitals

    def wait_for_collectors(self, pid, count):
        """Wait until a daemon has `count` processes with a collector. A start or a load pauses it briefly."""

        def collectors():
            return {name: self.vitals(each).get("has_collector") for name, each in family(pid).items()}

        eventually(
            lambda: list(collectors().values()) == [True] * count, within=PATIENCE / 3, what=collectors
        )


def name_of(pid):
    words = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
    module = next((word for word in words if word.startswith("keepalive_py.")), "")
    return module or Path(f"/proc/{pid}/comm").read_text().strip()


def family(pid):
    """Return a daemon's process and its children, by name. Scripts are children of a spawner."""
    threads = Path(f"/proc/{pid}/task").glob("*/children")
    children = sorted(int(child) for thread in threads for child in thread.read_text().split())
    return {"main": pid, **{f"{name_of(child)} {child}": child for child in children}}

"""The node of `lab.outages`, with processes that report their vitals."""

import os
import subprocess
import sys
from pathlib import Path

from lab.endurance.vitals import Watched
from lab.outages.site import DAEMON, Site
from lab.outages.things import HOME, THINGS, configuration

# VRRP, BFD and all that needs no further process.
PLAIN = configuration(*(thing for thing in THINGS if thing.keyword == "smtp_server"))


class WatchedSite(Site):
    def __init__(self, config, release=None):
        assert os.getpid() == 1, "only in namespaces of its own"
        super().__init__(config)
        self.installation = Watched(Path(HOME, "venv"), release)
        self.daemon.command = self.daemon.command.replace(
            str(DAEMON), f"{self.installation.bin}/keepalive-py"
        )


def run_alone(module, *words):
    """Run a module in namespaces of its own, so that all that it starts ends with it. Return its status."""
    command = ["unshare", "-nmpf", "--mount-proc", "--kill-child", sys.executable, "-m", module, *words]
    return subprocess.call(command, env=os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])})

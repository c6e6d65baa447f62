"""The daemon on kernels of old distributions: a seccomp filter answers as they do (see lab.old_kernel)."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab import table
from lab.daemons import KeepalivePy
from lab.needs import lacking
from lab.topology import VIP, Topology

from keepalive_py.client.blocking import Client
from keepalive_py.lab.waiting import equal

LACKING = lacking("ipvsadm", "ip")
pytestmark = [
    pytest.mark.release,  # CI has the present kernel and the last release
    pytest.mark.skipif(bool(LACKING), reason=LACKING),
]

CONFIG = f"""
virtual_server {VIP[4]} 80 {{
    delay_loop 1
    alpha
    lvs_sched wrr
    lvs_method NAT
    protocol TCP
    real_server 10.2.0.11 80 {{
        weight WEIGHT
        TCP_CHECK {{
            bindto 10.2.0.1
            connect_timeout 3
        }}
    }}
    real_server 10.2.0.12 80 {{
        MISC_CHECK {{
            misc_path "/bin/true"
        }}
    }}
}}
"""


class OnOldKernel(KeepalivePy):
    """keepalive-py under the filter of one kernel version."""

    kernel = ""

    def command(self) -> list[str]:
        command = [sys.executable, "-m", "lab.old_kernel", self.kernel, *super().command()]
        # Linux 3.10 has no /proc/thread-self, and no `net` below /proc/PID/task.
        hide = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs none /proc/$$/task && exec "$@"', "sh"]
        return hide + command if self.kernel == "3.10" else command


@pytest.fixture
def topology() -> Iterator[Topology]:
    built = Topology(servers=2)
    yield built
    built.close()


@pytest.mark.parametrize("kernel", ["3.10", "4.18", "5.10"])
def test_checks_and_a_reload_work(
    kernel: str, topology: Topology, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1]))
    daemon = OnOldKernel(topology.node, tmp_path)
    daemon.kernel = kernel

    for weight in (1, 7):
        daemon.config.write_text(CONFIG.replace("WEIGHT", str(weight)))
        daemon.start() if weight == 1 else daemon.reload_and_wait()
        expected = {f"TCP {VIP[4]}:80": {"10.2.0.11:80": weight, "10.2.0.12:80": 1}}
        equal(
            lambda: table.weights(topology.node),
            expected,
            within=60,
            what=lambda: f"the table\n{daemon.tail()}",
        )
    assert Client(str(daemon.control)).get("/v1/status")["version"]
    assert daemon.stop() == 0

"""`keepalive-ctl lab accept` with IPVS. tests/traffic runs it with nftables."""

import subprocess
import sys
from pathlib import Path

CTL = Path(sys.executable).with_name("keepalive-ctl")


def test_the_ipvs_dataplane_is_accepted():
    done = subprocess.run(
        [CTL, "lab", "accept", "--services=20", "--keepalived=keepalived"],
        capture_output=True,
        text=True,
        timeout=600,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.startswith("Testing the ipvs dataplane")
    left_out = [line[10:26].strip() for line in done.stdout.splitlines() if line.startswith("left out")]
    assert left_out == ["client address", "DPVS restarts"]
    assert done.stdout.count("\npassed ") == 26

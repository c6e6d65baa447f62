"""The demonstration on the oldest kernel that Debian still has, in a virtual machine.

`tests/kernel/test_old_kernels.py` imitates older ones.
"""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from lab import machine

pytestmark = pytest.mark.release  # CI has the present kernel and the last release

HERE = Path(__file__).parent
DEMO = HERE.parents[1] / "examples/health-checks"
SERIES = ("5.10", "6.1")
LIMIT = 600.0  # seconds; some 40 where the machine is idle
IMPORTS = (*machine.PROGRAM_MODULES, "lab.guest")
MODULES = ("ip_vs", "ip_vs_wrr", "ip_vs_wlc", "nf_conntrack", "nf_defrag_ipv4", "nf_defrag_ipv6", "libcrc32c")

# More checks for the first web server and the first database, by the lines that they follow.
MISC_CHECK = """
        MISC_CHECK {
            misc_path "/usr/bin/test -c /dev/null"
            misc_timeout 60
        }
"""
MORE_CHECKS = {
    "    real_server 127.0.10.1 18080 {\n": MISC_CHECK,
    "    real_server 127.0.10.11 15432 {\n        TCP_CHECK {\n": "            bindto 127.0.20.1\n",
}


def test_the_demonstration_succeeds(tmp_path: Path) -> None:
    kernel = machine.debian_kernel(*SERIES)
    config = (DEMO / "keepalived.conf").read_text()
    for line, more in MORE_CHECKS.items():
        assert config.count(line) == 1
        config = config.replace(line, line + more)
    (tmp_path / "keepalived.conf").write_text(config)
    files = {"demo/demo.py": DEMO / "demo.py", "demo/keepalived.conf": tmp_path / "keepalived.conf"}
    initramfs = tmp_path / "initramfs"
    content = machine.archive(
        HERE / "demo_guest.py", IMPORTS, files | modules(kernel, tmp_path), ["modprobe", "test"]
    )
    initramfs.write_bytes(content)

    console = machine.run(kernel, initramfs, LIMIT)

    reports = machine.reports(console)
    assert "demo" in reports, console[-5000:]
    assert reports["booted"]["release"] == kernel.release
    assert reports["demo"]["status"] == 0, reports["demo"]["output"]


def modules(kernel: machine.Kernel, place: Path) -> dict[str, Path]:
    """IPVS and what it needs, as modprobe finds it."""
    target = place / "tree/lib/modules" / kernel.release
    target.mkdir(parents=True)
    source = kernel.place / "lib/modules" / kernel.release
    for name in MODULES:
        (module,) = source.rglob(f"{name}.ko*")
        (target / module.name).write_bytes(module.read_bytes())
    for name in ("modules.builtin", "modules.builtin.modinfo", "modules.order"):
        (target / name).write_bytes((source / name).read_bytes())
    subprocess.run(["depmod", "-b", place / "tree", kernel.release], check=True, timeout=60)
    return {str(file.relative_to(place / "tree")): file for file in target.iterdir()}

"""Reasons to skip tests that the machine cannot run."""

from __future__ import annotations

import functools
import os
import shutil
import subprocess
from pathlib import Path

from isolation import guard

from keepalive_py.kernel import namespaces

# From linux/capability.h.
CAPABILITIES = {
    "CAP_CHOWN": 0, "CAP_DAC_OVERRIDE": 1, "CAP_FOWNER": 3, "CAP_SETGID": 6, "CAP_SETUID": 7,
    "CAP_NET_ADMIN": 12, "CAP_NET_RAW": 13,
}  # fmt: skip
NAMESPACES = "network namespaces"
ISOLATION = "network namespace around the tests"  # without it, a send beyond loopback fails the run
OTHER_USERS = ("CAP_CHOWN", "CAP_DAC_OVERRIDE", "CAP_FOWNER", "CAP_SETGID", "CAP_SETUID")
HOW = (
    "tests/kernel/boot runs a command in a kernel with IPVS, tests/install-debian-packages installs the rest"
)


@functools.cache
def why_without(need: str) -> str:
    """Return why this process lacks a capability, NAMESPACES, ISOLATION or a program, or an empty string."""
    if need in CAPABILITIES:
        effective = Path("/proc/self/status").read_text().partition("CapEff:")[2].split()[0]
        return "" if int(effective, 16) & (1 << CAPABILITIES[need]) else f"no {need}"
    if need == ISOLATION:
        return f"no {need}" if guard.RECORD in os.environ else ""
    if need == NAMESPACES:
        try:
            namespaces.run_in_new(namespaces.set_loopback_up)
        except OSError as error:
            return f"no {need} ({error.strerror})"
        return ""
    return "" if shutil.which(need) else f"no program {need}"


def lacking(*programs: str) -> str:
    """Return why tests with a real kernel cannot run here, an empty string if they can."""
    missing = [name for name in programs if not shutil.which(name)]
    if os.geteuid() != 0:
        missing.append("root")
    if not ipvs():
        missing.append("a kernel with IPVS")
    return f"lacking: {', '.join(missing)} ({HOW})" if missing else ""


def ipvs() -> bool:
    load("ip_vs")
    return Path("/proc/net/ip_vs").exists()


def load(*modules: str) -> None:
    """Load modules, if this kernel was booted for the tests and has them as such."""
    if os.environ.get("KEEPALIVE_BOOTED") == "1" and shutil.which("modprobe"):
        subprocess.run(["modprobe", "-q", "-a", *modules], check=False)


def without_nat_by_nftables() -> str:
    """Return why FULLNAT cannot be tested on this kernel. Debian's user-mode kernel
    has no `inet` family; tests/kernel/build-kernel makes one that has."""
    table = "add table inet t; add chain inet t c { type nat hook postrouting priority 100; }"
    tried = subprocess.run(["nft", "-c", table], capture_output=True, timeout=30, check=False)
    return "" if tried.returncode == 0 else "no nf_tables nat here: tests/kernel/build-kernel"


def without_marks_by_nftables() -> str:
    """Return why groups by fwmark cannot be tested on this kernel."""
    table = "add table ip t; add map ip t m { type ipv4_addr . inet_service : mark; flags interval; }"
    tried = subprocess.run(["nft", "-c", table], capture_output=True, timeout=30, check=False)
    return "" if tried.returncode == 0 else "no nf_tables here: tests/kernel/build-kernel"

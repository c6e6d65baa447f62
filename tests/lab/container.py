"""Run a command as root with the limits of a default container, on x86_64.

    python -m lab.container COMMAND...

It has Docker's default capabilities, and a seccomp filter refuses namespaces, mounts, eBPF and io_uring.
"""

import errno
import os
import sys

from lab.old_kernel import Missing, install_filter

CAPABILITIES = (
    "audit_write", "chown", "dac_override", "fowner", "fsetid", "kill", "mknod", "net_bind_service",
    "net_raw", "setfcap", "setgid", "setpcap", "setuid", "sys_chroot",
)  # fmt: skip
REFUSED_CALLS = {"mount": 165, "unshare": 272, "setns": 308, "bpf": 321, "io_uring_setup": 425}


def main() -> None:
    install_filter([Missing((0, 0), call, errno.EPERM) for call in REFUSED_CALLS.values()])
    bounding_set = ",+".join(("-all", *CAPABILITIES))
    os.execvp("setpriv", ["setpriv", f"--bounding-set={bounding_set}", *sys.argv[1:]])


if __name__ == "__main__":
    main()
